"""Puts a page of history into its authors' order, with a few requests for the whole page.

A log can have a message after a later one of the same author: repair has added it, or it came by the author's other
lane. A page lists such later messages as *overtakers*. Before each, the reader gets the messages that it has overtaken,
out of turn. The position recognises them as repeats when the cursor reaches them.
"""

from collections import deque
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.node.history.capture.envelope import seqno_in
from dep2p.node.history.capture.sources import CaptureSource, Sources, read_listed
from dep2p.protocols.capture.position import Position
from dep2p.protocols.capture.wire import FindOvertaken, FoundSeqs, Page, Place, ReadLog, Row

_KEPT_BYTES_MAX: Final = 8 << 20


class ReadAhead:
    """Fetches the messages that must be delivered before those of one page, but are later in the log. Its methods raise
    Dep2pError."""

    def __init__(
        self,
        sources: Sources,
        source: CaptureSource,
        request: ReadLog,
        page: Page,
        position: Position,
        searched_until: dict[tuple[int, bytes], int],
    ) -> None:
        """``searched_until`` is shared by all pages: by log and stream, the seqno up to which they have searched."""
        self._position = position
        self._searched_until = searched_until
        self._sources = sources
        self._source = source
        self._request = request
        self._page_end = page.after
        self._in_page = {row[0]: row for row in page.rows}
        self._highest: dict[bytes, int] = {}
        for _, stream, seqno in page.overtakers:
            self._highest[stream] = max(seqno, self._highest.get(stream, 0))
        self._ranges: dict[bytes, deque[tuple[int, int]]] = {}
        """For each author's stream (`stream_of`): the sorted ranges of seqnos that the capturing member has yet to
        search."""
        self._listed: dict[bytes, deque[int]] = {}
        """For each stream: the offsets of the overtaken messages that are still to be delivered, in seqno order."""
        self._fetched: dict[int, Row | None] = {}
        """Messages fetched from beyond the page, by offset. None marks an offset with nothing for this subscription."""

    async def next_before(self, overtaker: Place) -> list[Row]:
        """Return the next batch of messages that precede ``overtaker`` in their author's order but follow it in the
        log; an empty list when none is left."""
        seq, stream, seqno = overtaker
        if stream not in self._ranges:
            self._plan(stream)
        listed, rows = self._listed[stream], list[Row]()
        while listed or (self._ranges[stream] and not rows):
            if not listed:
                await self._search(stream, seq)
                continue
            offset = listed[0]
            if offset > self._page_end and offset not in self._fetched:
                if rows:
                    break
                await self._fetch(sorted({each for each in listed if each >= offset} - self._fetched.keys()))
            row = self._in_page.get(offset) or self._fetched.get(offset)
            if row is not None and offset > seq:  # the cursor has passed the others
                if seqno_in(row) >= seqno:
                    break
                rows.append(row)
            self._fetched.pop(listed.popleft(), None)
        if not rows and (mark := self._position.marks.get(stream)):
            highest_read, *_ = mark  # what lies above it may still be on its way
            self._searched_until[self._request.log, stream] = min(highest_read, seqno - 1)
        return rows

    def _plan(self, stream: bytes) -> None:
        """At a stream's first overtaker, choose the ranges of seqnos in which to search for all those of the page."""
        log = self._request.log
        searched_until = self._searched_until.get((log, stream), 0)
        ranges = self._position.unread_before(log, stream, self._highest[stream], searched_until)
        self._ranges[stream] = deque((start, end) for start, end in ranges if start < end)
        self._listed[stream] = deque()

    async def _search(self, stream: bytes, after: int) -> None:
        start, end = self._ranges[stream].popleft()
        request = self._request
        question = FindOvertaken(capture=request.capture, topic=request.topic, by=(after, stream, end), start=start)
        found = await self._sources.ask(self._source, question, FoundSeqs)
        if found.start <= start:
            raise ProtocolError("a list of overtaken messages does not advance")
        if found.start < end:
            self._ranges[stream].appendleft((found.start, end))
        self._listed[stream] += found.seqs

    async def _fetch(self, offsets: list[int]) -> None:
        if sum([len(row[2]) + len(row[3]) for row in self._fetched.values() if row is not None]) > _KEPT_BYTES_MAX:
            self._fetched.clear()
        page, count = await read_listed(self._sources, self._source, self._request, offsets)
        self._fetched |= dict.fromkeys(offsets[:count])
        self._fetched |= {row[0]: row for row in page.rows}
