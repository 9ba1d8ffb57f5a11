"""Finds a time in the log of a capture, whose times need not rise."""

from typing import Final, NamedTuple

from dep2p.node.queues.broker.inspector import QueueInspector
from dep2p.protocols.queues.blocks import BLOCK_ITEMS, BlockPart
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.time_stretches import TimeStretch, decode_stretches, encode_stretches

_NOTE: Final = "times"
_PAGE_ITEMS: Final = 1_024
_PAGE_BYTES: Final = 1 << 20
_TAIL_ITEMS: Final = 2 * BLOCK_ITEMS
_TAIL_BYTES: Final = 4 << 20
"""So much of the log's end is in no stretch, since it is cheaper to read once it is in blocks."""
_READS_PER_STEP: Final = 64


class _Times(NamedTuple):
    """The result of one read."""

    seqs: list[int]
    times_us: list[int]
    """0 for a damaged message."""


class TimeSearch:
    """Searches one loaded capture. All its state is a note of the queue. Its calls raise StoreError."""

    def __init__(self, inspector: QueueInspector, queue: Queue) -> None:
        self._inspector = inspector
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]

    async def before(self, time_us: int) -> int:
        """Return the number up to which all messages are older than a time."""
        while await self.summarize():
            pass
        after = self._log.trimmed
        for stretch in [*self._stretches(), TimeStretch(self._log.visible, time_us)]:
            if stretch.latest_us >= time_us:
                found = await self._search(after, stretch.until, time_us)
                if found < stretch.until:
                    return found
            after = stretch.until
        return after

    async def _search(self, after: int, until: int, time_us: int) -> int:
        """Do `before` in a stretch. A damaged message counts as old only if an old one follows it."""
        found = after
        while after < until and (read := await self._read(after)).seqs:
            after = read.seqs[-1]
            for seq, at_us in zip(read.seqs, read.times_us, strict=True):
                if at_us >= time_us:
                    return found
                if at_us:
                    found = seq
        return until if found == after else found

    async def summarize(self) -> bool:
        """Add some stretches, and return whether any were due."""
        queue, stretches = self._queue, self._stretches()
        note = queue.notes.get(_NOTE)
        after = stretches[-1].until if stretches else self._log.trimmed
        added: list[TimeStretch] = []
        latest_us = 0
        while len(added) < _READS_PER_STEP and self._is_long(after) and (read := await self._read(after)).seqs:
            after = read.seqs[-1]
            latest_us = max(latest_us, *read.times_us)
            if read.times_us[-1]:  # else the next sound message must stand for the damaged ones
                added.append(TimeStretch(after, latest_us))
                latest_us = 0
        if not added or queue.is_deleted:
            return False
        if queue.notes.get(_NOTE) == note:  # else another task was faster
            queue.set_note(_NOTE, encode_stretches(stretches + added))
        return True

    def _stretches(self) -> list[TimeStretch]:
        stored = decode_stretches(self._queue.notes.get(_NOTE, b""))
        return [each for each in stored if self._log.trimmed < each.until <= self._log.visible]

    def _is_long(self, after: int) -> bool:
        log = self._log
        if log.count(after + 1, log.visible) > _TAIL_ITEMS:
            return True
        return sum([log.size_of(*each) for each in log.stored(after + 1, log.visible)]) > _TAIL_BYTES

    async def _read(self, after: int) -> _Times:
        log, read = self._log, _Times([], [])
        if self._queue.has_blocks and (block := await self._inspector.block_after(log, after, BlockPart.TIMES)):
            times_us, first = block.published_us(), block.seqs.start
            for low, high in log.stored(max(first, after + 1), block.seqs[-1]):
                read.seqs.extend(range(low, high + 1))
                read.times_us.extend(times_us[low - first : high + 1 - first])
        if read.seqs:
            return read
        page = await self._inspector.page(log, after + 1, _PAGE_ITEMS, _PAGE_BYTES)
        return _Times([each.seq for each in page], [each.published_us for each in page])
