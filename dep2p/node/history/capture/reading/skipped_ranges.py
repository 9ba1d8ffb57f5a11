"""Fetches the messages that a reader has skipped in a log, because it had read them at another copy.

A reader proves that it dropped only true duplicates by comparing fingerprints: sums of the hashes of messages. A log's
fingerprint lacks the skipped messages. In the rare case that the reader needs that proof, it fetches them after all,
and adds their hashes without delivering them.
"""

from msgspec.structs import replace

from dep2p.errors import ProtocolError
from dep2p.node.history.capture.envelope import message_in, stream_of
from dep2p.node.history.capture.sources import CaptureSource, Sources, read_page
from dep2p.protocols.capture.position import Step, fingerprint_step
from dep2p.protocols.capture.wire import ReadLog


async def fetch_skipped(
    sources: Sources, source: CaptureSource, request: ReadLog, ranges: list[tuple[int, int]]
) -> Step:
    """Fetch one page of a log's skipped ``ranges``, and return the position update that adds its messages to the log's
    fingerprint. Raises Dep2pError."""
    *rest, (after, end) = ranges
    page = await read_page(sources, source, replace(request, after=after))
    if page.after <= after:
        raise ProtocolError("the pages of a capture do not advance")
    if page.after < end:
        rest.append((page.after, end))
    messages = filter(None, [message_in(row) for row in page.rows if row[0] <= end])
    return fingerprint_step(request.log, [(stream_of(each), int.from_bytes(each.seqno)) for each in messages], rest)
