"""The parts of one loaded capturing queue, put together, with the requests that readers and other copies send it.

| Part | Job |
|---|---|
| `LogLoader` | loads the log's messages |
| `LogCopy` | indexes them, for repair and for gaps |
| `TopicSearch` | finds those of a topic |
| `LastValueIndex` | knows the last of each topic |
| `WaitingReads` | wakes the readers at the log's end |
| `LogPages` | makes a reader's page from all of these |
| `SavedPositions`, `DurableNames`, `DurableLags` | keep and judge the positions of durable names |
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.seams import entropy
from dep2p.base.system.clocks import boot_s
from dep2p.base.text.quantities import HISTORY_MAX_S
from dep2p.errors import QueueNotFoundError, StoreError
from dep2p.node.history.capture.index.index_file import IndexFile
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.live_first import LiveFirst
from dep2p.node.history.capture.positions.durable_lags import DurableLags
from dep2p.node.history.capture.positions.durable_names import DurableNames
from dep2p.node.history.capture.positions.saved_positions import PositionOwner, SavedPositions
from dep2p.node.history.capture.recording.comparison import compared
from dep2p.node.history.capture.recording.damage import LogDamage
from dep2p.node.history.capture.recording.history_start import HistoryStart
from dep2p.node.history.capture.recording.last_value_index import LastValueIndex
from dep2p.node.history.capture.recording.log_loader import LogLoader
from dep2p.node.history.capture.recording.log_pages import LogPages, PageSources
from dep2p.node.history.capture.recording.topic_search import TopicSearch
from dep2p.node.history.capture.recording.upkeep import Upkeep
from dep2p.node.history.capture.recording.waiting_reads import WaitingReads
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.log_reader import LogReader
from dep2p.node.queues.broker.time_search import TimeSearch
from dep2p.protocols.capture.condition import CaptureCondition
from dep2p.protocols.capture.wire import (
    Compared,
    CopyRequest,
    FetchPositions,
    FoundSeqs,
    JobRow,
    Locate,
    Open,
    Opened,
    Page,
    PositionNotes,
    ReadLog,
    Save,
    Saved,
)
from dep2p.protocols.queues.aging.retention import DISK, ShortHistory
from dep2p.protocols.queues.channel_notes import LOG_NOTE, log_id
from dep2p.protocols.queues.job_positions import JobReport
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import ReadMarks
from dep2p.types import PeerId

_TICK_S: Final = 1.0


class History:
    """Answers the requests of subscribers and other copies for one loaded capturing queue. Its calls raise
    StoreError."""

    def __init__(
        self,
        engine: QueueEngine,
        queue: Queue,
        counts: Counter[str],
        message_bytes_max: int,
        file: IndexFile | None,
        pace: LiveFirst,
        on_direct: Callable[[int], None],
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._counts = counts
        if LOG_NOTE not in queue.notes:
            queue.set_note(LOG_NOTE, (1 + entropy.randbits(47)).to_bytes(6))
            engine.changed()
        self._id = log_id(queue)
        self.pace: LiveFirst = pace
        self.shortfall: ShortHistory | None = None
        """Set while a size limit or a lack of disk space removes messages before their retention period ends."""

        loader = self._loader = LogLoader(engine, queue, message_bytes_max, pace)
        self.page_bytes: int = loader.page_bytes
        """The most bytes of one reply."""
        self.positions: SavedPositions = SavedPositions(queue, message_bytes_max)
        self.copy: LogCopy = LogCopy(engine, queue, loader.scan, file, pace, on_direct)
        self.damage: LogDamage = LogDamage(engine, queue, self.copy)
        self.upkeep: Upkeep | None = None if file is None else Upkeep(engine, queue, self.copy, file.blocks)
        queue.on_shown = self._shown
        queue.retention.boot_s = boot_s

        search = TopicSearch(engine, queue, loader, self.copy, file)
        self.names: DurableNames = DurableNames(engine, queue, self.positions, self._id, self.copy)
        self.lags: DurableLags = DurableLags(queue, self.names, search.next_after, engine.wall_us)
        self._last_values = LastValueIndex(engine, queue, loader, file, counts)
        self._start = HistoryStart(engine.inspector, queue)
        self._waiting = WaitingReads(queue, loader)
        sources = PageSources(loader, search, self._last_values, self._waiting, self.copy, self.damage)
        self._pages = LogPages(engine, queue, sources)

    def _shown(self, after: int) -> None:
        """Tell the parts of the messages that a commit has added after an offset."""
        log = self._log
        added = [log.rows.get(seq) for low, high in log.stored(after + 1, log.visible) for seq in range(low, high + 1)]
        in_memory = [each for each in added if each is not None]
        self._loader.cache(in_memory, is_complete=len(in_memory) == len(added))
        self._start.stored(in_memory)
        if self.upkeep is not None:
            self.upkeep.stored(len(added), sum([len(each.body) for each in in_memory]))
        self._waiting.note_commit()

    def drain(self) -> None:
        """Store the durable positions whole. Answer waiting requests now, and let none wait again."""
        self.positions.drain()
        self._engine.changed()
        self._waiting.drain()

    async def run(self) -> None:
        """Run the background work until cancelled: waking readers, indexing, counting lags and compacting."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow)
            nursery.start_soon(self.lags.run)
            nursery.start_soon(self._start.run)
            if self.upkeep is not None:
                nursery.start_soon(self.upkeep.run)
                nursery.start_soon(self._last_values.keep_on_disk, self.copy)
            if self._queue.options.capture_last:
                nursery.start_soon(self._last_values.keep_compact)
            await self._waiting.run()

    async def _follow(self) -> None:
        """Do what needs no haste, once in each tick."""
        while True:
            with suppress(StoreError):
                await self.names.hold_set_aside()
                await self.copy.tick()
                self.shortfall = await self._shortfall()
                while await TimeSearch(self._engine.inspector, self._queue).summarize():
                    self._engine.changed()
            await trio.sleep(_TICK_S)

    async def _shortfall(self) -> ShortHistory | None:
        """Return how far the history reaches back, if a limit has cut it shorter than its retention period."""
        queue, log = self._queue, self._log
        cut_by = queue.retention.cut_by
        if not cut_by or not (queue.options.retention_s or cut_by == DISK):
            return None
        first = max(next(iter(log.kept))[0], self.copy.history_start() + 1) if log.kept else 0
        oldest = await self._engine.inspector.page(log, first, 1, 1) if first else []
        age_s = (self._engine.wall_us() - oldest[0].published_us) / 1e6 if oldest else 0.0
        if age_s >= (queue.options.retention_s or math.inf):
            queue.retention.cut_by = ""
            return None
        period_s = queue.options.retention_s if queue.options.retention_s < HISTORY_MAX_S else 0.0
        return ShortHistory(queue.name, cut_by, log.kept.items, age_s, period_s)

    def condition(self) -> CaptureCondition:
        """Return the facts about this queue that `dep2p check` may warn of."""
        return CaptureCondition(
            self._queue.name,
            crowding_channel="" if self.upkeep is None else self.upkeep.crowding_channel(),
            expiry_wait_s=self._queue.expiry.wait_s,
            unindexed=self.copy.backlog if self.copy.is_building else 0,
        )

    # Other copies

    async def serve_copy(self, peer: PeerId, request: CopyRequest) -> Compared | FoundSeqs | PositionNotes:
        """Answer a request by which another copy repairs itself from this one."""
        copy = self.copy
        await copy.update()
        if isinstance(request, Locate):
            return FoundSeqs([await copy.paged(copy.seq_of, key) for key in request.keys])
        if isinstance(request, FetchPositions):
            return self.positions.export(peer, request, self.page_bytes)
        return await compared(request, self._engine, self._queue, self._loader, copy, self.positions)

    async def merge_jobs(self, rows: list[JobRow]) -> None:
        """Store another copy's reports about Spark jobs, so that a stopped job is still noticed after that copy is
        gone."""
        if rows and ReadMarks(self._queue, self._log).merge(map(JobReport._make, rows), self._engine.wall_us()):
            await self._engine.flush()

    async def merge_positions(self, notes: Iterable[tuple[bytes, bytes]]) -> None:
        """Commit those of another copy's durable positions that are newer than the ones here. Raises ProtocolError."""
        for key, raw in notes:
            if raw and not self.positions.merge(key, raw):
                self._counts["repairs_refused"] += 1
        await self._engine.flush()

    # Readers

    async def open(self, request: Open, owner: PositionOwner) -> Opened:
        """Return the log's id and offsets, where the reader starts, and the saved position of its durable name."""
        engine, log = self._engine, self._log
        first = self.copy.history_start()
        start, since_s = first, 0.0
        if request.age_s is not None:
            since_s = max(0.0, engine.wall_us() / 1e6 - request.age_s)
            start = max(first, (await LogReader(engine.inspector, self._queue).ack_floors(since_s))[log.id])
        if start == log.trimmed and self._queue.options.capture_last:
            start = 0  # the times of removed values are not known, so `read` must report them
        oldest = await engine.inspector.page(log, first + 1, 1, 1)
        age_s = (engine.wall_us() - oldest[0].published_us) / 1e6 if oldest else 0.0
        saved = self.positions.get(owner, request) if request.durable else None
        if saved is not None and self.positions.collides(owner, request):
            self._counts["names_collided"] += 1
        run, ends = self.copy.run, self.copy.run_ends()
        kept_until = ends.get(request.runs[self._id], 0) if self._id in request.runs else None
        times_us = int(since_s * 1e6), engine.wall_us()
        opened = Opened(self._id, start, log.visible, age_s, not first, saved, run, kept_until, *times_us, ends)
        if len(ends) > 1:
            opened = replace(opened, restarted_s_ago=trio.current_time() - self.copy.started_s)
        if request.durable and saved is None:
            return replace(opened, other_topics=self.positions.other_topics(owner, request))
        return opened

    async def save(self, request: Save, owner: PositionOwner) -> Saved:
        """Commit the position of a durable subscription. Raises QueueFullError, ProtocolError."""
        kept = self.positions.put(owner, request, self._engine.wall_us())
        await self.names.hold_set_aside()
        await self._engine.flush()
        reply = Saved(kept.epoch, kept.dropped, dropped_keys=kept.dropped_keys)
        if self.positions.set_aside and (name_id := self.positions.id_of(owner, request)) in self.positions.set_aside:
            return replace(reply, queue=self._queue.name, selector=self.positions.selector(name_id, request.durable))
        return reply

    async def read(self, request: ReadLog) -> Page:
        """Return a page of the requested messages, waiting up to ``request.wait_s`` for new ones.

        Raises QueueNotFoundError if the queue was recreated or loaded again since the reader opened it.
        """
        if request.log != self._id:
            raise QueueNotFoundError(f"the queue {self._queue.name!r} was recreated")
        if request.run not in (0, self.copy.run):
            raise QueueNotFoundError(f"the queue {self._queue.name!r} was loaded again: open it first")
        return await self._pages.read(request)
