"""Background maintenance of a capture that is stored in blocks. It packs new messages into blocks, saves the index,
checks for corruption, and removes old history before the disk fills."""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from dep2p.errors import StoreError
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.disk_budget import DiskBudget, is_crowding, margin_bytes
from dep2p.protocols.queues.aging.retention import DISK, LogRange, kept_bounds
from dep2p.protocols.queues.queue import Queue
from dep2p.storage.sqlite.history import BlockHistory

_logger = logging.getLogger("dep2p.queues")

_TICK_S: Final = 1.0
_SEALS_PER_TURN: Final = 8
_SCRUBS_PER_TURN: Final = 4
_SCRUB_PAUSE_S: Final = 86_400.0
_SAMPLES: Final = 16
_INDEX_BYTES: Final = 6
"""The approximate size of one message's entry in the index."""
_RATE_STEP_S: Final = 60.0
_RATE_STEPS: Final = 60


class _Count(NamedTuple):
    at_s: float
    published: int


class Upkeep:
    """The upkeep of one loaded queue. Each step is one short call of the store, so commits go on in between."""

    def __init__(self, engine: QueueEngine, queue: Queue, copy: LogCopy, blocks: BlockHistory) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._copy = copy
        self._blocks = blocks
        self._is_due = trio.Event()
        self._new_items = self._new_bytes = 0
        self._problem = ""
        self._scrubbed = 0
        self._scrub_at_s = trio.current_time() + (0.0 if copy.is_saved else _SCRUB_PAUSE_S)  # else the start reads all
        self._budget = DiskBudget()
        self._grown_bytes = blocks.grown_bytes[self._log.id]
        self._fitting_items: float | None = None
        self._unfinished = 0
        self._is_crowded = False
        self._published = deque([_Count(trio.current_time(), queue.counts["published"])], maxlen=_RATE_STEPS)

    def stored(self, items: int, body_bytes: int) -> None:
        """Count new messages, and start maintenance as soon as they fill a block: a burst could fill a small disk
        before the next tick."""
        self._new_items += items
        self._new_bytes += body_bytes
        if self._blocks.fills_block(self._new_items, self._new_bytes):
            self._is_due.set()

    def refused(self) -> None:
        """Record that a write has failed on a full disk, and start maintenance at once to delete old history."""
        self._budget.stopped()
        self._is_due.set()

    async def run(self) -> None:
        """Pack blocks, free disk space, save the index and check for corruption whenever due, until cancelled."""
        while True:
            with trio.move_on_after(_TICK_S):
                await self._is_due.wait()
            self._is_due, self._new_items, self._new_bytes = trio.Event(), 0, 0
            if trio.current_time() >= self._published[-1].at_s + _RATE_STEP_S:
                self._published.append(_Count(trio.current_time(), self._queue.counts["published"]))
            for step in (self._seal, self._keep_room, self._copy.save_if_due, self._scrub):
                await self._attempt(step)

    async def _attempt(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step and log its StoreError, so that a failure does not keep the next step from freeing space."""
        try:
            await step()
        except StoreError as error:
            if self._problem != str(error):
                self._problem = str(error)
                _logger.warning("the upkeep of the queue %r will be retried: %s", self._queue.name, error)

    async def _seal(self) -> None:
        copy, log = self._copy, self._log
        for _ in range(_SEALS_PER_TURN):
            after = max(copy.sealed, log.trimmed)
            rest = log.stored(after + 1, log.visible)
            items, size = log.count(after + 1, log.visible), sum([log.size_of(*each) for each in rest])
            if not self._blocks.fills_block(items, size):
                return
            copy.sealed = await self._engine.call(self._blocks.seal, log.id, after, self._queue.options.compression)
            if copy.sealed == after:
                return
            self._engine.changed()  # the store may have space to give back
        self._is_due.set()

    async def _scrub(self) -> None:
        """Read all history once a day, so that damage is found while another copy still has the messages."""
        if trio.current_time() < self._scrub_at_s:
            return
        self._scrub_at_s = trio.current_time() + _TICK_S
        for _ in range(_SCRUBS_PER_TURN):
            end = self._log.visible
            reached = await self._engine.call(self._blocks.scrub, self._log.id, max(self._scrubbed, self._log.trimmed))
            if reached is None or reached >= end:
                self._scrubbed, self._scrub_at_s = 0, trio.current_time() + _SCRUB_PAUSE_S
                return
            self._scrubbed = reached

    # The disk

    async def _keep_room(self) -> None:
        engine, log, blocks = self._engine, self._log, self._blocks
        grown = blocks.grown_bytes[log.id] - self._grown_bytes
        is_new_backlog = log.items != self._unfinished
        if not (grown or is_new_backlog or (self._budget.is_pressing and log.kept)):
            return
        self._unfinished = log.items
        room = await engine.call(blocks.room)
        each_bytes = await engine.call(blocks.bytes_per_message, log.id, self._samples()) + _INDEX_BYTES
        self._grown_bytes += grown
        stored = each_bytes * (log.items + log.kept.items)
        usable = stored + room.free
        self._fitting_items = max(stored, usable - margin_bytes(usable, room.total)) / each_bytes
        self._is_crowded = is_crowding(each_bytes * log.items, usable)
        if self._is_crowded:  # then it makes room when the channel goes, and not only after it has lost a message
            self._budget.stopped()
        excess = self._budget.excess(
            grown_bytes=grown, stored_bytes=stored, free_bytes=room.free, disk_bytes=room.total
        )
        for low, high in list(log.kept) if excess else ():
            until, freed = await engine.call(blocks.oldest_rows, log.id, low, high, excess)
            if freed:
                await self._shed(LogRange(log.id, low, until))
                self._budget.freed(freed)
            excess -= freed
            if excess <= 0 or high - until >= blocks.block_items:
                return

    async def _shed(self, oldest: LogRange) -> None:
        queue = self._queue
        if queue.retention.cut_by != DISK:
            _logger.warning("the disk is nearly full, so the queue %r now removes its oldest history", queue.name)
        queue.shed(oldest)
        await self._engine.flush()

    def _samples(self) -> list[int]:
        """Return offsets that are evenly spread over the stored messages."""
        log, seqs = self._log, list[int]()
        step = max(1, (log.items + log.kept.items) // _SAMPLES)
        skipped = step // 2
        for low, high in log.stored(0, log.visible):
            seqs += range(low + skipped, high + 1, step)
            skipped = (skipped - (high - low + 1)) % step
        return seqs

    def crowding_channel(self) -> str:
        """Return the channel that is furthest behind, if unfinished messages are about to fill the disk."""
        channels = self._queue.channels
        if not (self._is_crowded and channels):
            return ""
        return min(channels, key=lambda name: channels[name].ack_floor(self._log.id))

    def fits_s(self) -> float | None:
        """Return how many seconds of history fit the disk and the queue's limits, at the last hour's rate; None if
        unknown."""
        since, log = self._published[0], self._log
        count = self._queue.counts["published"] - since.published
        if not count or self._fitting_items is None:
            return None
        items_max, bytes_max = kept_bounds(self._queue.options, has_blocks=True)
        by_size = bytes_max * log.kept.items / log.kept_bytes if log.kept_bytes else math.inf
        return min(self._fitting_items, items_max, by_size) * (trio.current_time() - since.at_s) / count
