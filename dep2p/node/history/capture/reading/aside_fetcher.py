"""Fetches the messages that a durable name has set aside from the copies of its capture, for another try."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from dep2p.errors import Dep2pError
from dep2p.node.history.capture.reading.copies import ReadableCopies
from dep2p.node.history.capture.reading.durable import Durable, ReaderLoss
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.reading.row_checks import Places, RowChecks
from dep2p.node.history.capture.reading.set_aside import KindOf, Unoffered
from dep2p.node.history.capture.sources import CaptureSource, Sources, find_offsets, read_listed
from dep2p.protocols.capture.aside import AsideRow
from dep2p.protocols.capture.wire import Opened, ReadLog
from dep2p.topic_types import as_kind

_SPAN_SEQNOS: Final = 32
"""Messages are fetched together, with those in between, if their seqnos are so close."""
_PART_ROWS_MAX: Final = 256
_PART_BYTES: Final = 8 << 20
"""A batch is fetched in parts of about this size."""


class AsideFetcher:
    """Puts the messages of rows into a durable subscription again."""

    def __init__(
        self,
        sources: Sources,
        topic: str,
        durable: Durable,
        progress: ReadProgress,
        copies: ReadableCopies,
        checks: RowChecks,
    ) -> None:
        self._sources = sources
        self._topic = topic
        self._durable = durable
        self._progress = progress
        self._subscription = progress.subscription
        self._copies = copies
        self._check = checks.check_again
        self._opened: dict[CaptureSource, Opened] = {}
        """The copies that answered last."""
        self._part_rows = 8

    async def offer(self, rows: list[AsideRow], kind_of: KindOf) -> Unoffered:
        """See `Offer`. A message that no copy has any more is reported as lost."""
        aside, done = self._durable.set_aside, 0
        while done < len(rows):
            await self._subscription.room()
            part, last_id = rows[done : done + self._part_rows], b""
            found, has_asked_all = await self._fetch(part)
            largest = max((len(each.body) for each in found.values()), default=0)
            self._part_rows = max(1, min(4 * self._part_rows, _PART_ROWS_MAX, _PART_BYTES // (largest + 1)))
            try:
                for row in part:
                    if (message := found.get(row.place)) is None and row in aside.rows:
                        if not has_asked_all:
                            return Unoffered(rows[done:], bool(self._opened))
                        self._durable.lose(ReaderLoss.SKIPPED, 1)
                        aside.forget(row)
                    done += 1
                    if message is None or row not in aside.rows:
                        aside.note_offered(row, None)
                    else:
                        aside.note_offered(row, last_id := message.id)
                        self._subscription.put(as_kind(kind_of(row), message))
            finally:
                if last_id:
                    self._subscription.want_confirmation(last_id)
        return Unoffered([])

    async def _fetch(self, rows: list[AsideRow]) -> tuple[Places, bool]:
        """Return the messages that some copy has, and whether all copies were asked for the others."""
        found: Places = {}
        with suppress(Dep2pError):
            await self._find(self._opened, rows, found)
        if len(found) == len(rows):
            return found, False
        copies = list(self._copies.listed)
        opened, _errors = await self._copies.open_each(copies, self._progress.position)
        self._opened = opened
        try:
            await self._find(opened, rows, found)
        except Dep2pError:
            return found, False
        return found, bool(copies) and len(opened) == len(copies)

    async def _find(self, copies: dict[CaptureSource, Opened], rows: list[AsideRow], found: Places) -> None:
        """Add the messages of ``rows`` to ``found``, from any copy that still has them. Raises Dep2pError."""
        for source, opened in copies.items():
            wanted = {row.place for row in rows} - found.keys()
            request = ReadLog(capture=source.capture, topic=self._topic, log=opened.log, after=0, run=opened.run)
            seqs = await self._offsets(source, wanted)
            while seqs:
                page, count = await read_listed(self._sources, source, request, seqs)
                del seqs[:count]
                found |= await self._check(source, opened, page.rows, wanted)

    async def _offsets(self, source: CaptureSource, places: Iterable[tuple[bytes, int]]) -> list[int]:
        """Return the rising offsets at which a copy has these messages, and some between them."""
        spans: list[tuple[bytes, int, int]] = []
        for stream, seqno in sorted(places):
            if spans and spans[-1][0] == stream and seqno - spans[-1][2] <= _SPAN_SEQNOS:
                spans[-1] = stream, spans[-1][1], seqno
            else:
                spans.append((stream, seqno, seqno))
        seqs: list[int] = []
        for stream, first, last in spans:
            start = first
            while start <= last:
                reply = await find_offsets(self._sources, source, self._topic, stream, start, last)
                seqs += reply.seqs
                start = max(start + 1, reply.start)
        return sorted(seqs)
