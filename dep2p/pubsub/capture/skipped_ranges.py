"""Remembers which offsets a reader has skipped in each log, because it had read those messages at another copy.

A reader proves that it dropped only true duplicates by comparing fingerprints: sums of the hashes of messages. A log's
fingerprint lacks the skipped messages. In the rare case that the reader needs that proof, it fetches them after all,
and adds their hashes without delivering them.
"""

from msgspec.structs import replace

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.position import Step, fingerprint_step
from dep2p.protocols.capture.wire import ReadLog
from dep2p.pubsub.capture.envelope import message_in, stream_of
from dep2p.pubsub.capture.sources import CaptureSource, Sources, read_page


class SkippedRanges:
    """The ranges that one subscription has skipped. They are not saved with its position."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources
        self._by_log: dict[int, list[tuple[int, int]]] = {}

    def add(self, log: int, after: int, end: int) -> None:
        """Record that the offsets above ``after``, up to ``end``, were skipped."""
        self._by_log.setdefault(log, []).append((after, end))

    def forget(self, log: int) -> None:
        """Drop a log's skipped ranges, after a restore of the log or a reported gap has made them useless."""
        self._by_log.pop(log, None)

    async def fetch_page(self, source: CaptureSource, request: ReadLog) -> Step | None:
        """Fetch one skipped page, and return the position update that adds its messages to the log's fingerprint; None
        if no page is left. Raises Dep2pError."""
        if not (ranges := self._by_log.get(request.log)):
            return None
        after, end = ranges[-1]
        page = await read_page(self._sources, source, replace(request, after=after))
        if page.after <= after:
            raise ProtocolError("the pages of a capture do not advance")
        ranges[-1:] = [(page.after, end)] if page.after < end else []
        messages = filter(None, [message_in(row) for row in page.rows if row[0] <= end])
        return fingerprint_step(request.log, [(stream_of(each), int.from_bytes(each.seqno)) for each in messages])
