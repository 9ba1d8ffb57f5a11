"""Serves the log of a capturing queue to subscribers, and keeps a queue of last values compact."""

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate, groupby
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.seams import entropy
from dep2p.base.system.clocks import boot_s
from dep2p.base.text.quantities import HISTORY_MAX_S
from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.errors import QueueNotFoundError, StoreError
from dep2p.node.history.capture.envelope import captured_envelope, describe, first_stored_us, headers_in, identify
from dep2p.node.history.capture.index.index_file import IndexFile, PageKind
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.last_values import CapturedVersion, LastOfHistory, LastValues, StoredLastValues
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS, LiveFirst
from dep2p.node.history.capture.positions.durable_lags import DurableLags
from dep2p.node.history.capture.positions.durable_names import DurableNames
from dep2p.node.history.capture.positions.saved_positions import PositionOwner, SavedPositions
from dep2p.node.history.capture.recording.damage import LogDamage
from dep2p.node.history.capture.recording.history_start import HistoryStart
from dep2p.node.history.capture.recording.upkeep import Upkeep
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.inspector import readable
from dep2p.node.queues.broker.log_reader import LogReader
from dep2p.node.queues.broker.time_search import TimeSearch
from dep2p.protocols.capture.condition import CaptureCondition
from dep2p.protocols.capture.reconcile import answer, summary
from dep2p.protocols.capture.wire import (
    Compare,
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
    Row,
    Save,
    Saved,
)
from dep2p.protocols.queues.aging.retention import DISK, ShortHistory
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.channel_notes import LOG_NOTE, log_id
from dep2p.protocols.queues.job_positions import JobReport
from dep2p.protocols.queues.message import QueuedMessage, is_damaged
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import ReadMarks
from dep2p.protocols.queues.recent import RecentMessages
from dep2p.types import PeerId

_PAGE_ITEMS: Final = 1_024
_PAGE_BYTES: Final = 786_432
_ROW_BYTES: Final = 48
_PAGES_MAX: Final = 16
"""The most pages of the log that one request scans, so that searching a long log takes many short requests."""
_RARE: Final = 8
"""A subscription that matches at most one message in this many is served from the topic index instead of by a scan."""
_TICK_S: Final = 1.0
_REPLACED_S: Final = 5.0
"""A replaced value is kept this long, so that live subscribers get every message."""
_REMOVAL_LAG_US: Final = 3_000_000
"""An expired message is normally removed within this time. Withholding it sooner would give each new reader a gap."""
_LISTED_KEYS_MAX: Final = 16_384
_LISTED_KEY_BYTES: Final = 28
_FOLLOWED_TOPICS_MAX: Final = 100_000
"""The last values of a stored history are kept ready for so many topics. More are indexed when a reader asks."""
_UNSAVED_PER_TOPIC: Final = 16


@dataclass(slots=True, eq=False)
class _Waiter:
    """A request that waits for a message."""

    topic: str
    after: int
    woken: trio.Event = field(default_factory=trio.Event)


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
        self.pace: LiveFirst = pace
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._counts = counts
        self.page_bytes: int = min(_PAGE_BYTES, message_bytes_max * 3 // 4)
        """The most bytes of one reply."""
        if LOG_NOTE not in queue.notes:
            queue.set_note(LOG_NOTE, (1 + entropy.randbits(47)).to_bytes(6))
            engine.changed()
        self._id = log_id(queue)
        self.positions: SavedPositions = SavedPositions(queue, message_bytes_max)
        self.copy: LogCopy = LogCopy(engine, queue, self._scan, file, pace, on_direct)
        self.damage: LogDamage = LogDamage(engine, queue, self.copy)
        self.upkeep: Upkeep | None = None if file is None else Upkeep(engine, queue, self.copy, file.blocks)
        self._file = file
        self._recent = RecentMessages(self._log.visible)
        queue.on_shown = self._shown
        queue.retention.boot_s = boot_s
        self._last_saved = 0
        self.names: DurableNames = DurableNames(engine, queue, self.positions, self._id, self.copy)
        self.lags: DurableLags = DurableLags(queue, self.names, self._search, engine.wall_us)
        self._last = LastValues(CapturedVersion.is_earlier) if queue.options.capture_last else LastOfHistory()
        self._start = HistoryStart(engine.inspector, queue)
        self._indexing = trio.Lock()
        self._replaced: deque[tuple[float, int, str]] = deque()
        self._loaded_until = self._log.visible
        self._waiters: dict[_Waiter, None] = {}
        self._watched = self._log.visible
        """The offset up to which new messages have been announced to waiting requests."""
        self._stored = trio.Event()
        self._is_draining = False
        self.shortfall: ShortHistory | None = None
        """Set while a size limit or a lack of disk space removes messages before their retention period ends."""

    def _shown(self, after: int) -> None:
        """After a commit, cache the new messages that follow the offset ``after``, and wake the waiting requests."""
        log = self._log
        cached = [log.rows.get(seq) for low, high in log.stored(after + 1, log.visible) for seq in range(low, high + 1)]
        messages = [each for each in cached if each is not None]
        if len(messages) == len(cached):
            self._recent.add(messages)
        else:
            self._recent = RecentMessages(log.visible)
        self._start.stored(messages)
        if self.upkeep is not None:
            self.upkeep.stored(len(cached), sum([len(each.body) for each in messages]))
        self._stored.set()

    def drain(self) -> None:
        """Store the durable positions whole. Answer waiting requests now, and let none wait again."""
        self.positions.drain()
        self._engine.changed()
        self._is_draining = True
        for waiter in self._waiters:
            waiter.woken.set()

    async def run(self) -> None:
        """Run the background work until cancelled: waking readers, indexing, counting lags and compacting."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow)
            nursery.start_soon(self.lags.run)
            nursery.start_soon(self._start.run)
            if self.upkeep is not None:
                nursery.start_soon(self.upkeep.run)
                nursery.start_soon(self._keep_last_values)
            if self._queue.options.capture_last:
                nursery.start_soon(self._compact)
            while True:
                with trio.move_on_after(_TICK_S):  # a read may have failed
                    await self._stored.wait()
                self._stored = trio.Event()
                with suppress(StoreError):  # the engine reports a store that fails
                    await self._wake_waiters()

    async def _follow(self) -> None:
        while True:
            with suppress(StoreError):
                await self.names.hold_set_aside()
                await self.copy.tick()
                self.shortfall = await self._shortfall()
                while await TimeSearch(self._engine.inspector, self._queue).summarize():
                    self._engine.changed()
            await trio.sleep(_TICK_S)

    async def _shortfall(self) -> ShortHistory | None:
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
        return await self._compare(request)

    async def _compare(self, request: Compare) -> Compared:
        copy, after, listed = self.copy, request.listed_after, None
        keys = self.positions.keys if request.of_positions else copy.index.keys
        end, summaries = copy.indexed, (summary(copy.index.keys), summary(self.positions.keys))
        for asked in request.ranges if copy.is_saved else ():  # each missing page then repeats only one range
            await copy.paged(answer, keys, [asked])
        parts = await copy.paged(answer, keys, request.ranges)
        most = min(_LISTED_KEYS_MAX, self.page_bytes // _LISTED_KEY_BYTES)
        if after is not None and request.listed_until is not None:
            end = self._end_of_first(min(most, _PAGE_ITEMS), after, min(end, request.listed_until))
        if after is not None and self._log.count(after + 1, end) <= most:
            listed = await copy.keys_at(range(after + 1, end + 1))
        now_us = self._engine.wall_us()
        jobs = ReadMarks(self._queue, self._log).reports(now_us)
        reply = Compared(parts, *summaries, self._id, copy.run, end, now_us, listed, list(jobs), copy.is_catching_up)
        if (run := request.own_run) is not None and run in copy.covered:
            return replace(reply, fetched=(copy.left_out.get(run, 0), copy.covered[run]))
        return reply

    def _end_of_first(self, count: int, after: int, end: int) -> int:
        """Return the highest offset, up to ``end``, that includes at most ``count`` stored messages above ``after``."""
        for low, high in self._log.stored(after + 1, end):
            if high - low >= count:
                return low + count - 1
            count -= high - low + 1
        return end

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

    # Requests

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
        if request.only:
            seqs = sorted({seq for seq in request.only if seq <= self._log.visible and not self._log.is_gone(seq)})
            return self._page(request, *await self._get(seqs, max(request.only)))
        if request.last_until:
            return await self._read_last(request)
        log, after, deadline_s = self._log, request.after, trio.current_time() + request.wait_s
        pages = 0
        while True:
            pages += 1
            if (
                after >= self._watched
                and request.wait_s
                and after >= max(log.trimmed, self.copy.index.removals.highest)
            ):
                after = await self._wait(_Waiter(request.topic, after), deadline_s)
            began_s = trio.current_time()
            # What repair adds during the scan is not in this page.
            covered, left_out = self.copy.covered, self.copy.left_out
            messages, end = await self._search(request.topic, after)
            if self._queue.options.capture_last:
                messages = await self._without_outdated(messages)
            # Damaged and withheld messages get pages of their own, so that the reader's gap is in the right place.
            first = self._first_alike(messages)
            if len(first) < len(messages):
                messages, end = first, first[-1].seq
            page = await self._annotated(self._page(request, messages, end), request.topic, after)
            if first and self._is_withheld(first[0]):
                page = _as_removed(page)
            if first and is_damaged(first[0]) and await self.damage.is_lost([each.seq for each in first]):
                page = replace(page, is_cut=True, removed=[], is_damaged=True)
            if await self._has_removed_values(request.topic, after, page.after):
                return replace(page, lacks_replaced=True)
            if len(messages) == _PAGE_ITEMS:
                await self._rest_if_far_behind(page.after, began_s, len(messages))
            is_late = page.is_end and (self._is_draining or trio.current_time() >= deadline_s)
            if page.rows or page.is_cut or page.overtakers or is_late or pages >= _PAGES_MAX:
                return replace(page, covered=covered, left_out=left_out) if page.is_end else page
            after = end

    def _first_alike(self, messages: list[QueuedMessage]) -> list[QueuedMessage]:
        """Return the longest prefix whose messages are all deliverable, all damaged, or all withheld as expired."""
        if messages and self._queue.options.ttl_s:
            messages = list(next(groupby(messages, self._is_withheld))[1])
        return list(next(groupby(messages, is_damaged))[1]) if messages else []

    def _is_withheld(self, message: QueuedMessage) -> bool:
        """Return whether a message has expired, and is still stored because the clock is doubted or removal lags."""
        wall_us = self._engine.wall_us()
        if self._queue.expiry.withholds(message.expires_us, wall_us):
            return True
        return 0 < message.expires_us <= wall_us - _REMOVAL_LAG_US and not is_damaged(message)

    async def _rest_if_far_behind(self, after: int, began_s: float, items: int) -> None:
        if self._log.count(after + 1, self._log.visible) > LONG_JOB_ITEMS:
            await self.pace.rest(began_s, items)

    async def _annotated(self, page: Page, topic: str, after: int) -> Page:
        """Return the page with the removed messages and the overtakers in its range, which starts above ``after``."""
        if self._queue.options.capture_last:
            return page
        await self.copy.update_if_repaired()
        end = page.after + page.is_partial
        is_cut, removed = await self.copy.removed(after, end, self._filter(topic) or bool)
        overtakers = await self.copy.paged(self.copy.index.overtakers, after, end)
        return replace(page, is_cut=is_cut, removed=removed, overtakers=overtakers)

    async def _without_outdated(self, messages: list[QueuedMessage]) -> list[QueuedMessage]:
        """Return the messages without the outdated values that repair has fetched, which would look like new ones."""
        if not (repaired := {each.seq for each in messages if repaired_us(each.attributes)}):
            return messages
        await self._index()
        return [each for each in messages if each.seq not in repaired or self._last.version_at(each.seq)]

    async def _has_removed_values(self, topic: str, after: int, end: int) -> bool:
        """Return whether a queue of last values may have removed a message of the topic or pattern from a range."""
        log = self._log
        if not self._queue.options.capture_last or end <= after or log.stored(after + 1, end) == [(after + 1, end)]:
            return False
        await self._index()
        end = min(end, self._last.removed_until(topic, after))
        return end > after and log.stored(after + 1, end) != [(after + 1, end)]

    async def _read_last(self, request: ReadLog) -> Page:
        await self._index()
        after, until = request.after, request.last_until
        if has_wildcard(request.topic):
            seqs, end = self._last.find(after, until, _PAGE_ITEMS, self._filter(request.topic) or bool)
        else:
            seqs, end = [seq for seq in [self._last.of(request.topic)] if after < seq <= until], until
        now_us = self._engine.wall_us()
        seqs = [seq for seq in seqs if (version := self._last.version_at(seq)) and version.ends_us > now_us]
        messages, end = await self._get(seqs, end)
        return self._page(request, [each for each in messages if not self._is_withheld(each)], end)

    async def _search(self, topic: str, after: int) -> tuple[list[QueuedMessage], int]:
        """Return the next messages that may match a topic, and the offset up to which the log was searched. Rare topics
        use an index."""
        index, end, is_wanted = self.copy.index, self.copy.indexed, self._filter(topic)
        if is_wanted is not None and self._file is not None:
            return await self._search_blocks(self._file, topic, is_wanted, max(after, self._log.trimmed))
        if is_wanted is not None and (backlog := min(end - after, len(index.keys))) > _PAGE_ITEMS:
            wanted = is_wanted if has_wildcard(topic) else topic
            seqs = index.candidates(wanted, max(after, self._log.trimmed), backlog // _RARE, _PAGE_ITEMS)
            if seqs is not None:
                end = seqs[-1] if len(seqs) == _PAGE_ITEMS else end
                return await self._get([seq for seq in seqs if not self._log.is_gone(seq)], end)
        return await self._scan(after)

    async def _search_blocks(
        self, file: IndexFile, topic: str, is_wanted: Callable[[str], object], after: int
    ) -> tuple[list[QueuedMessage], int]:
        @cache
        def matches(name: bytes) -> object:
            return is_wanted(name.decode(errors="replace"))

        if after < self._recent.after:
            test = matches if has_wildcard(topic) else topic.encode().__eq__
            seqs, end = await self._engine.call(file.blocks.search, self._log.id, after, test, _PAGE_ITEMS)
            if after < end <= self._log.visible:
                return await self._get([seq for seq in seqs if not self._log.is_gone(seq)], end)
        return await self._scan(after)

    async def _get(self, seqs: list[int], end: int) -> tuple[list[QueuedMessage], int]:
        """Load as many of the listed messages as fit into a page. Return them with ``end``, or with the last one's
        offset if not all fit."""
        count = self._fitting(seqs)
        if count < len(seqs):
            seqs, end = seqs[:count], seqs[count - 1]
        rows = await self._engine.call(self._engine.store.get, self._log.id, seqs) if seqs else []
        return list(map(readable, rows)), end

    def _fitting(self, seqs: Sequence[int]) -> int:
        """Return how many of these messages to read for one page."""
        log = self._log
        if not seqs or sum([log.size_of(*each) for each in log.stored(seqs[0], seqs[-1])]) <= self.page_bytes:
            return len(seqs)
        sizes = accumulate([0 if log.is_gone(seq) else log.size_of(seq, seq) for seq in seqs])
        return max(1, bisect_right(list(sizes), self.page_bytes))

    def _filter(self, topic: str) -> Callable[[str], object] | None:
        """Return a function that tests whether a message's topic matches; None if the subscription gets all that is
        captured."""
        return None if topic == self._queue.options.capture else matcher(topic)

    def _page(self, request: ReadLog, messages: Sequence[QueuedMessage], end: int) -> Page:
        """Return a page with as many of the messages as fit. The log has no other matches for the request up to the
        offset ``end``."""
        rows: list[Row] = []
        repaired: list[int] = []
        room, is_wanted = self.page_bytes, None if request.last_until else self._filter(request.topic)
        for message in messages:
            envelope = captured_envelope(message)
            if not envelope or (is_wanted is not None and not is_wanted(describe(envelope)[0])):
                continue
            if stored_us := repaired_us(message.attributes):
                if stored_us < request.since_us:
                    continue
                repaired.append(message.seq)
            data = message.body if rows else message.body[request.offset :]
            room -= len(envelope) + len(data) + _ROW_BYTES
            if room < 0:
                if rows:
                    return Page(rows, message.seq - 1, repaired=repaired)
                size = max(self.page_bytes // 4, len(data) + room)
                if size < len(data):
                    part = (message.seq, stored_us or message.published_us, envelope, data[:size])
                    return Page([part], message.seq - 1, repaired=repaired, is_partial=True)
            rows.append((message.seq, stored_us or message.published_us, envelope, data))
        return Page(rows, end, end >= (request.last_until or self._log.visible), repaired=repaired)

    async def _scan(self, after: int) -> tuple[list[QueuedMessage], int]:
        """Return the next messages of the log on all topics, and the offset up to which that list is complete."""
        log, end = self._log, max(after, self._log.visible)
        if after >= end:
            await trio.lowlevel.checkpoint()
            return [], end
        if after >= self._recent.after and (recent := self._recent.page(after, _PAGE_ITEMS)):
            await trio.lowlevel.checkpoint()
            return [each for each in recent if not log.is_gone(each.seq)], recent[-1].seq
        messages = await self._engine.inspector.page(log, max(after, log.trimmed) + 1, _PAGE_ITEMS, self.page_bytes)
        return messages, messages[-1].seq if messages else end

    # Waiting: one task reads new messages for all requests, and wakes only those that get one

    async def _wait(self, waiter: _Waiter, deadline_s: float) -> int:
        """Wait for a matching message or the deadline; return the offset up to which nothing matches."""
        self._waiters[waiter] = None
        if waiter.after < self._log.visible:
            self._stored.set()
        try:
            with trio.move_on_at(float("-inf") if self._is_draining else deadline_s):
                await waiter.woken.wait()
        finally:
            del self._waiters[waiter]
        return waiter.after

    async def _wake_waiters(self) -> None:
        while self._watched < self._log.visible:
            if all(waiter.topic == self._queue.options.capture for waiter in self._waiters):
                self._watched = self._log.visible
                for waiter in self._waiters:
                    if waiter.after < self._watched:
                        waiter.woken.set()
                return
            messages, end = await self._scan(self._watched)
            topics = {describe(envelope)[0] for message in messages if (envelope := captured_envelope(message))}
            for waiter in self._waiters:
                if waiter.after >= end or waiter.woken.is_set():
                    continue
                wanted = waiter.topic
                if wanted in topics or (has_wildcard(wanted) and any(map(matcher(wanted), topics))):
                    waiter.woken.set()
                else:
                    waiter.after = end
            self._watched = end

    # Last values

    async def _keep_last_values(self) -> None:
        """Keep the index of last values up to date and on disk, since searching a long history would take too long for
        a reader."""
        last, file, log = self._last, self._file, self._log
        assert isinstance(last, LastOfHistory)
        assert file is not None
        while True:
            await trio.sleep(_TICK_S)
            with suppress(StoreError):
                if self.copy.is_saved and self.copy.backlog < _PAGE_ITEMS and last.after < log.visible:
                    await self._index(_FOLLOWED_TOPICS_MAX)
                unsaved = log.count(self._last_saved + 1, after := last.after)
                if self.copy.is_saved and unsaved >= file.blocks.block_items + _UNSAVED_PER_TOPIC * last.topic_count:
                    await file.write(PageKind.LAST_VALUES, last.for_storing())
                    self._last_saved = after

    async def _restore_last_values(self) -> None:
        if self._file is not None and isinstance(self._last, LastOfHistory):
            stored = await self._file.read(PageKind.LAST_VALUES, StoredLastValues)
            if stored is not None and stored.after <= self._loaded_until:
                self._last.restore(stored)
                self._last_saved = stored.after

    async def _index(self, topics_max: float = math.inf) -> None:
        """Bring the index of last values up to date. A cancelled call keeps its progress."""
        last, until = self._last, self._log.visible
        async with self._indexing:
            if not last.after:
                await self._restore_last_values()
            last.trim(self._log.trimmed)
            while last.after < until and last.topic_count < topics_max:
                began_s = trio.current_time()
                messages, end = await self._scan(last.after)
                due_s = trio.current_time() + _REPLACED_S
                loaded = [each.seq for each in messages if each.seq <= self._loaded_until and captured_envelope(each)]
                last.unknown_until = max([last.unknown_until, *loaded])
                for seq, topic, version in _versions(messages, with_replaced=self._queue.options.capture_last):
                    if not last.has_room(topic):
                        self._counts["last_values_dropped"] += 1
                    elif (replaced := last.add(seq, topic, version)) and self._queue.options.capture_last:
                        self._replaced.append((due_s, replaced, topic))
                last.after = end
                await self._rest_if_far_behind(end, began_s, len(messages))

    async def _compact(self) -> None:
        """Remove replaced values, once every channel has finished them."""
        log, replaced = self._log, self._replaced
        while True:
            with suppress(StoreError):
                await self._index()
                count = 0
                while replaced and replaced[0][0] <= trio.current_time():
                    _, seq, topic = replaced[0]
                    if seq in log.kept:
                        self._queue.withdraw(log, seq)
                        self._engine.changed()
                    elif not log.is_gone(seq):
                        break
                    self._last.note_removed(seq, topic)
                    replaced.popleft()
                    count += 1
                    if not count % _PAGE_ITEMS:
                        await self._engine.flush()
            await trio.sleep(_TICK_S)


def _as_removed(page: Page) -> Page:
    """Turn the rows of a page into removals. The reader reports those that it has not read at another copy."""
    if not page.rows:
        return replace(page, overtakers=[])  # or the reader would fetch withheld messages out of turn
    withheld = [(seq, *identify(envelope)[:2]) for seq, _, envelope, _ in page.rows]
    return Page([], page.after + page.is_partial, is_cut=True, removed=[*page.removed, *withheld])


def _versions(page: Sequence[QueuedMessage], *, with_replaced: bool) -> list[tuple[int, str, CapturedVersion]]:
    """Return the offset, topic and version of each captured message in a page.

    ``with_replaced``: include those that their own author replaces within the page.
    """
    found: list[tuple[int, str, CapturedVersion]] = []
    later: dict[tuple[str, bytes], CapturedVersion] = {}
    for message in reversed(page):
        if not (envelope := captured_envelope(message)):
            continue
        topic, author, seqno = describe(envelope)
        newer = later.get((topic, author))
        if with_replaced or newer is None or not newer.replaces_own(seqno):
            version = CapturedVersion.of(author, seqno, headers_in(envelope), message.body, first_stored_us(message))
            later[topic, author] = version
            found.append((message.seq, topic, version))
    return found[::-1]
