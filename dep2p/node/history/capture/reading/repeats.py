"""Proves, at the end of a log, that the messages which a reader has dropped as repeats really were repeats.

A reader that moves from copy A to copy B drops what is below its highest seqno of each author. But A may have lacked
one of those. The position usually knows such holes; where it has forgotten some, the dropped message is *in doubt*. Two
things end a doubt:

- *Fingerprints,* which are sums of the hashes of messages. If B's equals that of all that the reader has had, nothing
  was missed. B's lacks the ranges that the reader has *skipped* as read at A, so these are fetched for their hashes.
- *Coverage.* If repair had copied B up to some offset into a log that the reader has finished, all before it was read.
"""

from typing import Final

from msgspec.structs import replace

from dep2p.errors import ProtocolError
from dep2p.node.history.capture.envelope import message_in, stream_of
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.sources import CaptureSource, Sources, read_page
from dep2p.protocols.capture.position import OUT_OF_TURN, Step, fingerprint_step
from dep2p.protocols.capture.wire import Page, ReadLog

_SKIPPED: Final = (
    "a message that another capturing member lacked may have been taken for a repeat: read it with --since"
)


async def settle_doubts(sources: Sources, source: CaptureSource, request: ReadLog, progress: ReadProgress) -> None:
    """Compare the fingerprints, and report a gap if a doubt remains. Raises Dep2pError."""
    log, position = request.log, progress.position
    while log in position.doubted and (ranges := position.skipped.get(log)):
        progress.take(await _fetch_skipped(sources, source, request, ranges))
    if position.doubted:
        progress.report_gap(_SKIPPED)
        progress.take(Step(log, OUT_OF_TURN, ends_doubt=True))


def record_coverage(page: Page, log: int, copy_count: int, progress: ReadProgress) -> None:
    """Record up to which offsets the log of this last page has fetched the other copies' messages."""
    position = progress.position
    if position.may_forget_skipped(log, page.covered):  # coverage proves those ranges now
        progress.take(Step(log, OUT_OF_TURN, ends_doubt=True))
    has_new_run = not page.left_out.keys() <= position.read_elsewhere.keys()
    if has_new_run or not page.covered.items() <= position.covered.items():
        progress.take(Step(log, OUT_OF_TURN, covered=page.covered, left_out=page.left_out))
    # A position of release 0.3 has nothing to prove a repeat with, and is trusted until all other logs are covered.
    if position.is_upgrading and len(page.covered) >= max(1, copy_count - 1):
        progress.take(Step(log, OUT_OF_TURN, is_upgrading=False))


async def _fetch_skipped(
    sources: Sources, source: CaptureSource, request: ReadLog, ranges: list[tuple[int, int]]
) -> Step:
    """Fetch one page of a log's skipped ``ranges``, and return the position update that adds its messages to the log's
    fingerprint. Raises Dep2pError."""
    *rest, (after, end) = ranges
    page = await read_page(sources, source, replace(request, after=after, last_until=0))
    if page.after <= after:
        raise ProtocolError("the pages of a capture do not advance")
    if page.after < end:
        rest.append((page.after, end))
    messages = filter(None, [message_in(row) for row in page.rows if row[0] <= end])
    return fingerprint_step(request.log, [(stream_of(each), int.from_bytes(each.seqno)) for each in messages], rest)
