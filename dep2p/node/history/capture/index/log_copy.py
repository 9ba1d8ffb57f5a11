"""Keeps what a copy of a capture needs in order to refuse repeats, and to repair itself from other copies.

A *copy* is one member's capturing queue. Its *log* numbers messages by *offset*: ``trimmed`` is the last offset that
retention has cut off, ``visible`` the last committed one, and ``gaps`` are single removals between the two. Each copy
has its own offsets, so copies compare messages by *key*: the author's stream and its seqno. The *index* maps keys to
offsets. Its *removals* remember which keys this copy has had and dropped, so that repair does not fetch them again. A
*run* is one start of the queue. A *note* is a small value that is stored with the queue's next commit.

The index follows the log, in three jobs. Each has a lock that keeps it from overlapping with itself:

| Job | Lock | What it does |
|---|---|---|
| `update` | ``_indexing`` | Reads the messages after `indexed` and adds their keys. `stored` is its shortcut. |
| `prune` | ``_pruning`` | Moves the keys of messages that have left the log into the removals. |
| `_save` | ``_saving`` | Writes the changed pages of the index, if the store has room for one (`IndexFile`). |

No job takes the lock of another, so they cannot deadlock. They do interleave at each ``await``. That is safe because a
step on the index runs without one: `paged` loads a missing page, and then repeats the whole step.

If a page turns out damaged, `_start_over` replaces `index` by an empty one, and sets `indexed` back. That can happen
during any ``await``, so code that keeps the index across one checks ``index is self.index`` afterwards. While a long
backlog is indexed (`is_building`), the trackers in ``_latest`` detect repeats instead, so that authors need not wait.

Invariants. `check_invariants` asserts the bounds in the first two, which hold at each ``await``:

1. `indexed` is at most the log's end, and the index has the key of each captured message up to it that is still stored.
   It may also have keys of removed messages until the next `prune`, so each answer is checked against the log.
2. ``_repaired`` has at most `_REPAIRED_RUNS_MAX` ranges of indexed offsets, which ascend and do not overlap.
3. A key leaves the stored index only after its removal is stored: `_save` first adds the removals to a commit.
4. A message that leaves the log unindexed raises ``removals.unknown_until``. Readers then get a gap, never silence.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.seams import entropy
from dep2p.errors import Dep2pError, ProtocolError, StoreError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import captured_envelope, identify, stream_of
from dep2p.node.history.capture.index.confirmed_offsets import ConfirmedOffsets
from dep2p.node.history.capture.index.index_file import IndexFile, IndexProgress
from dep2p.node.history.capture.index.latest_seqnos import LatestSeqnos, Scan
from dep2p.node.history.capture.live_first import LiveFirst
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.key_set import PageNeededError
from dep2p.protocols.capture.log_index import Floors, LogIndex, PruneStep, Removals, RepairedRun
from dep2p.protocols.capture.wire import Place, decode, encode
from dep2p.protocols.queues.aging.expiry import lifetime_s
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges, as_ranges

_logger = logging.getLogger("dep2p.queues")


_REMOVALS_NOTE: Final = "removals"
_RUNS_NOTE: Final = "runs"
_REPAIRED_NOTE: Final = "repaired"
_ALIGNED_NOTE: Final = "aligned"
_ALIGNED_END_NOTE: Final = "aligned-end"
_COPIED_NOTE: Final = "copied-"
_LEFT_OUT_NOTE: Final = "left-out-"
_REVIEWED_NOTE: Final = "reviewed-"
_RUNS_MAX: Final = 256
_PRUNED_KEYS_PER_S: Final = 20_000
_NOTE_BYTES_PER_S: Final = 16_384
"""These two rates limit the cost of pruning, so that a large index is pruned less often."""
_PERIODS: Final = 64
_EXPIRED_PER_TICK: Final = 8_192
_UNSAVED_BLOCKS: Final = 2
_UNSAVED_PER_STREAM: Final = 16
"""The index is saved once its unsaved changes reach both `_UNSAVED_BLOCKS` blocks and this many for each stream.

A save writes some pages for each stream, so an index with many streams is saved less often.
"""
_LONG_BACKLOG: Final = 32_768
_SHORT_BACKLOG: Final = 1_024
"""Writers wait until a backlog of up to `_LONG_BACKLOG` messages is indexed. While a longer one is indexed, they wait
only for its last `_SHORT_BACKLOG`."""
_REPAIRED_RUNS_MAX: Final = 4_096
"""The most ranges of repaired messages that expire by their original time; each leaves a hole in the offsets. Further
ones expire by their arrival here, which is later."""


class _Runs(Struct):
    """The random id of each start of the log, with its last offset at that time. A restored backup lacks the later
    starts."""

    starts: list[tuple[int, int]] = []


class _Copied(Struct):
    log: int
    until: int


class LogCopy:
    """The state of one loaded capturing queue that repair needs. Its calls raise StoreError."""

    def __init__(
        self,
        engine: QueueEngine,
        queue: Queue,
        scan: Scan,
        file: IndexFile | None,
        pace: LiveFirst,
        on_direct: Callable[[int], None],
    ) -> None:
        """``on_direct`` gets a count of new messages that were put straight into the queue, and reach no other copy."""
        self._on_direct = on_direct
        self._pace = pace
        self._engine = engine
        self._queue = queue
        self._scan = scan
        log = self._log = queue.logs[queue.partition_ids[0]]
        removals = self._note(_REMOVALS_NOTE, Removals(Floors()))
        self._file = file
        self.index: LogIndex = LogIndex(removals, has_blocks=file is not None)
        """The index of the log. It may be partly on disk, so call its methods through `paged`."""
        self.is_saved: bool = False
        """Whether the store has some version of this index."""
        self._unsaved = 0
        progress = IndexProgress(indexed=0, sealed=0, pruned=(log.trimmed, log.gaps.items), repaired=[])
        if file is not None and (head := file.head) and head.progress.indexed <= log.visible:
            self.index = LogIndex(removals, head.tables, head.keys, head.overtakers, has_blocks=True)
            progress, self.is_saved = head.progress, True
        self._aligned_until = log.trimmed
        if _RUNS_NOTE not in queue.notes:  # it is new, or from dep2p 0.3, which kept no record of removals
            for channel in (None, *queue.channels.values()):
                queue.begin_at(channel, engine.wall_us())
            if log.trimmed or (queue.channels and log.gaps.items):
                removals.forgotten_us = engine.wall_us()
                self._note_unknown_removals()
        if max(removals.trimmed, progress.indexed) < log.trimmed:
            removals.trimmed = log.trimmed
            self._note_unknown_removals()
        self.run: int = 1 + entropy.randbits(47)
        self.started_s: float = trio.current_time()
        self._starts = [*self._note(_RUNS_NOTE, _Runs()).starts[-_RUNS_MAX:], (self.run, log.visible)]
        queue.set_note(_RUNS_NOTE, encode(_Runs(self._starts)))
        engine.changed()
        self.indexed: int = max(log.trimmed, progress.indexed)
        """The offset up to which the log is indexed."""
        self.sealed: int = progress.sealed
        """The offset up to which no message is left to be packed into blocks."""
        self.covered: dict[int, int] = {}
        self.left_out: dict[int, int] = {}
        """By the run of each other copy: that copy's last offset whose message this copy may never have stored.

        ``covered`` has the offset up to which each copy was fetched. Repair replaces both dictionaries instead of
        changing them, so a request can keep a snapshot.
        """
        self.confirmed: ConfirmedOffsets = ConfirmedOffsets(queue)
        self.is_catching_up: bool = False
        """Whether this copy is fetching a long backlog from another."""
        self._indexing = trio.Lock()
        self._pruning = trio.Lock()
        self._saving = trio.Lock()
        self._pruned = progress.pruned
        self._has_new_removals = False
        self._prune_at_s = 0.0
        self._repaired = progress.repaired
        self._latest: list[LatestSeqnos] = []
        """While the index is being built: the trackers that detect repeats in the unindexed part of the log, the
        quickest first."""
        if file is not None and self.is_building:
            self._latest = [self._latest_after(self.indexed)]

    def check_invariants(self) -> None:
        """Assert the invariants of this module's header, as far as no page must be read. Tests call it."""
        assert self.indexed <= self._log.visible
        assert len(self._repaired) <= _REPAIRED_RUNS_MAX
        assert all(each.low <= each.high <= self.indexed for each in self._repaired)
        assert all(earlier.high < later.low for earlier, later in pairwise(self._repaired))

    def _note[S: Struct](self, name: str, default: S) -> S:
        with suppress(KeyError, ProtocolError):
            return decode(self._queue.notes[name], type(default))
        return default

    def _note_unknown_removals(self) -> None:
        """Note that messages have left the log without passing through the index, as just before a crash."""
        removals, aligned_us = self.index.removals, int.from_bytes(self._queue.notes.get(_ALIGNED_NOTE, b""))
        removals.unknown_until = max(removals.unknown_until, self._log.trimmed)
        removals.forgotten_us = max(removals.forgotten_us, aligned_us)
        if not self._queue.is_deleted:
            self._queue.set_note(_REMOVALS_NOTE, encode(removals))

    def note_aligned(self, at_us: int, end: int) -> None:
        """Note that this copy has had everything that the other copies had stored by a Unix time. ``end`` was its own
        last offset at that time."""
        if at_us and self._aligned_until < self._log.visible and not self._queue.is_deleted:
            self._aligned_until = self._log.visible
            self._queue.set_note(_ALIGNED_NOTE, at_us.to_bytes(8))
            self._queue.set_note(_ALIGNED_END_NOTE, end.to_bytes(8))
            self._engine.changed()

    def note_confirmed(self, after: int, until: int) -> None:
        """Store that another copy has had the messages above the offset ``after``, up to ``until``."""
        if self.confirmed.add([(after + 1, min(until, self.end))]):
            self._engine.changed()

    def begin_aligning(self) -> int:
        """Return the ``end`` of the last `note_aligned`, also from before a restart. If there was none, store the log's
        present end in its place."""
        if (stored := self._queue.notes.get(_ALIGNED_END_NOTE)) is not None:
            return int.from_bytes(stored)
        if not self._queue.is_deleted:
            self._queue.set_note(_ALIGNED_END_NOTE, self.end.to_bytes(8))
            self._engine.changed()
        return self.end

    def left_out_until(self, peer: str, log: int) -> int:
        """Return the offset that `note_left_out` has stored for the ``log`` of ``peer``; 0 if there is none."""
        left_out = self._note(_LEFT_OUT_NOTE + peer, _Copied(0, 0))
        return left_out.until if left_out.log == log else 0

    def note_left_out(self, peer: str, log: int, until: int) -> None:
        """Store with the next commit that this copy may lack messages of the ``log`` of ``peer`` up to the offset
        ``until``."""
        if until != self.left_out_until(peer, log) and not self._queue.is_deleted:
            self._queue.set_note(_LEFT_OUT_NOTE + peer, encode(_Copied(log, until)))

    def copied_until(self, peer: str, log: int) -> int:
        """Return the offset up to which repair has copied the log ``log`` of ``peer``; 0 if none is recorded.

        A few earlier messages may still be missing, which a comparison of keys finds.
        """
        copied = self._note(_COPIED_NOTE + peer, _Copied(0, 0))
        return copied.until if copied.log == log else 0

    def note_copied(self, peer: str, log: int, until: int) -> None:
        """Store with the next commit that repair has copied the ``log`` of ``peer`` up to the offset ``until``."""
        if not self._queue.is_deleted:
            self._queue.set_note(_COPIED_NOTE + peer, encode(_Copied(log, until)))

    def reviewed_until(self, peer: str, log: int) -> int | None:
        """Return the offset that `note_reviewed` has stored for the ``log`` of ``peer``; None if there is none."""
        reviewed = self._note(_REVIEWED_NOTE + peer, _Copied(0, 0))
        return reviewed.until if reviewed.log == log else None

    def note_reviewed(self, peer: str, log: int, until: int) -> None:
        """Store that nothing in the ``log`` of ``peer`` up to the offset ``until`` has been missed unnoticed."""
        if until != self.reviewed_until(peer, log) and not self._queue.is_deleted:
            self._queue.set_note(_REVIEWED_NOTE + peer, encode(_Copied(log, until)))
            self._engine.changed()

    @property
    def ttl_s(self) -> float:
        """The age at which a message expires even if a channel has not finished it; 0: never."""
        return self._queue.options.ttl_s

    def may_have_removed(self, message: RpcMessage, stored_us: int) -> bool:
        """Return whether this copy may once have had a message and removed it, although it has no record of that."""
        is_old = stored_us < self.index.removals.forgotten_us and not self._queue.options.capture_last
        return is_old and not self.index.has_earlier(stream_of(message), int.from_bytes(message.seqno))

    @property
    def age_max_s(self) -> float:
        """The age at which a message expires here; 0: never."""
        return lifetime_s(self._queue.options)

    @property
    def held(self) -> Ranges:
        """The offsets that retention spares, because a durable name has set their messages aside."""
        return self._queue.retention.spared(self._queue.notes).offsets

    def history_start(self) -> int:
        """Return the offset after which the history begins. Earlier messages are removed, or `held`."""
        log, spared = self._log, self._queue.retention.spared(self._queue.notes)
        if not spared.offsets:
            return log.trimmed
        first = min(spared.first_other(log), log.visible)
        return first if log.is_gone(first) else max(log.trimmed, log.gaps.last_below(first))

    @property
    def end(self) -> int:
        """The last committed offset of the log."""
        return self._log.visible

    @property
    def backlog(self) -> int:
        """The number of messages that are not indexed yet."""
        return self._log.count(self.indexed + 1, self._log.visible)

    @property
    def is_building(self) -> bool:
        """Whether so much of the log is unindexed that `update` would take long."""
        return self.backlog > (_SHORT_BACKLOG if self._latest else _LONG_BACKLOG)

    def run_ends(self) -> dict[int, int]:
        """Return, by run id, the log's last offset at the end of each remembered run, or now for the current run."""
        ends = [*(end for _, end in self._starts[1:]), self._log.visible]
        return {run: end for (run, _), end in zip(self._starts, ends, strict=True)}

    def seq_of(self, key: bytes) -> int:
        """Return the offset of the stored message with this key, or 0."""
        seq = self.index.seq_of(key)
        return 0 if self._log.is_gone(seq) else seq

    def stored(self, first_seq: int, messages: Sequence[tuple[RpcMessage, int]]) -> None:
        """Index messages that were just committed, which saves reading them back. Each comes with its original time if
        repair fetched it, or else 0."""
        if first_seq != self.indexed + 1 or self._indexing.locked():  # `update` would add them a second time
            return
        with suppress(PageNeededError):  # then `update` does the rest
            for run in self.index.runs_of(
                (seq, stream_of(each), int.from_bytes(each.seqno), each.topic, stored_us > 0)
                for seq, (each, stored_us) in enumerate(messages, first_seq)
            ):
                self.index.add(run)
            self._note_indexed([(seq, stored_us) for seq, (_, stored_us) in enumerate(messages, first_seq)])
            self.indexed = first_seq + len(messages) - 1

    async def repeats(self, messages: Sequence[RpcMessage], *, may_wait: bool = True) -> set[bytes]:
        """Return the ids of the duplicates among ``messages``, which the log has stored before.

        If ``may_wait`` is False while a long index is being built, the part of the log that is not indexed is ignored.
        """
        streams: dict[bytes, dict[int, bytes]] = {}
        for each in messages:
            streams.setdefault(stream_of(each), {})[int.from_bytes(each.seqno)] = each.id
        found: set[bytes] = set()
        if not self.is_building:
            await self.update()
        elif may_wait:
            found = await self._unindexed_repeats(streams)
        index = self.index
        for stream, ids in streams.items():
            found.update([ids[seqno] for seqno in await self.paged(index.had_of, stream, list(ids))])
        return found

    async def _unindexed_repeats(self, streams: dict[bytes, dict[int, bytes]]) -> set[bytes]:
        index = self.index
        for latest in self._latest:
            await latest.follow()
            known = {ids[seqno]: latest.has(stream, seqno) for stream, ids in streams.items() for seqno in ids}
            if index is self.index and None not in known.values():
                return {message_id for message_id, is_stored in known.items() if is_stored}
        await self.update()
        return set()

    def _latest_after(self, seq: int) -> LatestSeqnos:
        return LatestSeqnos(self._engine.inspector, self._log, self._scan, seq)

    async def keys_at(self, seqs: range) -> dict[bytes, int]:
        """Return the keys of the messages in a short range of offsets, each with its offset."""
        found: dict[bytes, int] = {}
        await self.paged(lambda: found.update(self.index.keys_at(seqs, next(reversed(found), b""))))
        return {key: seq for key, seq in found.items() if not self._log.is_gone(seq)}

    async def update(self) -> None:
        """Index the log up to its current end. A cancelled call keeps its progress."""
        until = self._log.visible
        while self.indexed < until:
            if self._latest and self.is_building:  # receipts wait for this, so it goes first
                await self._latest[0].follow()
            async with self._indexing:
                index, began_s = self.index, trio.current_time()
                messages, end = await self._scan(self.indexed)
                if index is not self.index:
                    continue
                if self._log.trimmed > self.indexed:
                    self._note_unknown_removals()
                await self._add(messages)
                self.indexed = max(self.indexed, end)
                if not self.is_building:
                    self._latest = []
                elif self._latest:  # otherwise authors wait for this
                    await self._pace.rest(began_s, len(messages))

    # The stored index

    async def paged[*Arguments, T](self, use: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call a function that uses the index. Whenever it needs a page from disk, load that page and call it again."""
        while True:
            try:
                return use(*arguments)
            except PageNeededError as needed:
                assert self._file is not None
                index = self.index
                is_current = needed.keys is index.keys or needed.keys is index.overtaking
                if is_current and not await self._file.load(index, needed) and index is self.index:
                    self._start_over()
                if not is_current or index is not self.index:
                    raise StoreError(f"the index of the queue {self._queue.name!r} is being built again") from None

    def _start_over(self) -> None:
        if not self._queue.is_deleted:
            _logger.error("the index of the queue %r is damaged, and is built again. Check the disk", self._queue.name)
        if self.index.removals.trimmed < self._log.trimmed:
            self._note_unknown_removals()
        recent = self._latest_after(self.indexed)
        recent.include_earlier(self.index.tables.highest)
        self._latest = [recent, self._latest_after(self._log.trimmed)]
        self.index = LogIndex(self.index.removals, has_blocks=True)
        self.indexed, self.is_saved, self._repaired = self._log.trimmed, False, []

    async def save_if_due(self) -> None:
        """Save the index if so many messages are new that a restart would take long to index them again."""
        assert self._file is not None
        streams, block_items = len(self.index.tables.highest), self._file.blocks.block_items
        is_first = self.sealed > self._log.trimmed and not self.is_saved
        if is_first or self._unsaved >= max(_UNSAVED_BLOCKS * block_items, _UNSAVED_PER_STREAM * streams):
            await self._save(self._file)
        self.index.keys.evict()
        self.index.overtaking.evict()

    async def _save(self, file: IndexFile) -> None:
        async with self._saving:
            self._store_removals()
            index, unsaved = self.index, self._unsaved
            progress = IndexProgress(
                indexed=self.indexed, sealed=self.sealed, pruned=self._pruned, repaired=self._repaired
            )
            await file.save(index, progress, is_new=not self.is_saved)
            self._unsaved -= unsaved
            self.is_saved = index is self.index

    async def finish(self) -> None:
        """Before the queue closes, save the index, or at least the record of removed messages."""
        with suppress(Dep2pError):
            if self._file is not None and self.is_saved:
                await self._save(self._file)
            else:
                await self.prune()

    # Repaired and removed messages

    async def note_repair(self) -> None:
        """Store the flag that repair adds messages to this log, before it first does. `update_if_repaired` reads it."""
        if not self.was_repaired:
            self._queue.set_note(_REPAIRED_NOTE, b"\x01")
            await self._engine.flush()

    @property
    def was_repaired(self) -> bool:
        """Whether repair has ever added messages to this log."""
        return _REPAIRED_NOTE in self._queue.notes

    async def update_if_repaired(self) -> None:
        """Index the log up to its end, but only if repair has ever added messages to it.

        The authors and readers of any other log need not wait for its index after a start.
        """
        if self.was_repaired:
            await self.update()

    async def _add(self, messages: Sequence[QueuedMessage]) -> None:
        index = self.index
        captured = [
            (each.seq, identify(envelope), repaired_us(each.attributes))
            for each in messages
            if (envelope := captured_envelope(each))
        ]
        for run in index.runs_of([(seq, *identity, stored_us > 0) for seq, identity, stored_us in captured]):
            await self.paged(index.add, run)
        self._note_indexed([(seq, stored_us) for seq, _, stored_us in captured])
        if len(captured) < len(messages):
            new = [each for each in messages if each.seq > self._starts[-1][1] and not each.only_channel]
            self._on_direct(sum(not captured_envelope(each) for each in new))

    def _note_indexed(self, messages: Sequence[tuple[int, int]]) -> None:
        """Count newly indexed messages, and remember which ones must expire early. Each is an offset, with its original
        time if repair fetched it."""
        self._unsaved += len(messages)
        if fetched := [seq for seq, stored_us in messages if stored_us]:
            self.confirmed.add(as_ranges(fetched))
        period_us = self.age_max_s * 1e6 / _PERIODS
        recent_us = self._engine.wall_us() - period_us if period_us else 0
        for seq, stored_us in messages:
            if not 0 < stored_us < recent_us:
                continue
            period, last = int(stored_us // period_us), self._repaired[-1] if self._repaired else None
            if last is not None and (last.high + 1, last.period) == (seq, period):
                last.high, last.stored_us = seq, max(last.stored_us, stored_us)
            elif len(self._repaired) < _REPAIRED_RUNS_MAX:
                self._repaired.append(RepairedRun(seq, seq, period, stored_us))

    async def tick(self) -> None:
        """Index new messages, expire repaired ones, and prune the index if that is due."""
        await self.update()
        self._expire()
        if trio.current_time() >= self._prune_at_s:
            await self.prune()

    def _expire(self) -> None:
        """Remove the messages fetched by repair that have expired, counting from when any copy first stored them.

        The queue's own retention would keep them too long, since it counts from their arrival here.
        """
        log, room = self._log, _EXPIRED_PER_TICK
        expiry, age_max_s, wall_us = self._queue.expiry, self.age_max_s, self._engine.wall_us()
        if self._repaired:
            expiry.now_us(wall_us)
        for each in self._repaired if age_max_s else ():
            is_expired = expiry.is_older(each.stored_us, self._queue.lifetime_at(each.high), wall_us)
            for low, high in log.kept.inside(each.low, each.high) if is_expired else ():
                for seq in range(low, min(high + 1, low + room)):
                    if seq not in self.held:
                        self._queue.withdraw(log, seq)
                        room -= 1
                self._engine.changed()
        self._repaired = [each for each in self._repaired if log.stored(each.low, each.high)]

    async def prune(self) -> None:
        """Drop the messages that have left the log from the index, and record that repair must not fetch them again."""
        log, queue = self._log, self._queue
        async with self._pruning:
            if (state := (log.trimmed, log.gaps.items)) == self._pruned:
                return
            index, trimmed, keys = self.index, log.trimmed, len(self.index.keys)
            are_replaced = queue.options.capture_last and trimmed < log.visible
            in_vain = 0
            for stream in list(index.tables.highest):
                start: int | None = 0
                while start is not None:
                    step: PruneStep = await self.paged(index.prune_stream, stream, start, log.is_gone, are_replaced)
                    self._has_new_removals |= not are_replaced
                    start, in_vain = step.goes_on_at, in_vain + step.kept
                    await trio.lowlevel.checkpoint()
                await self.paged(index.forget_if_empty, stream)
            for low, high in [(0, trimmed), *log.gaps] if index.overtaking else ():
                while await self.paged(index.prune_overtakers, low, high):
                    await trio.lowlevel.checkpoint()
            for count in index.prune_topics(log.is_gone, trimmed):
                in_vain += count
                await trio.lowlevel.checkpoint()
            self._pruned = state
            self._unsaved += max(0, keys - len(index.keys))
            self._has_new_removals |= not are_replaced
            pause_s = in_vain / _PRUNED_KEYS_PER_S + self._store_removals() / _NOTE_BYTES_PER_S
            self._prune_at_s = trio.current_time() + pause_s

    def _store_removals(self) -> int:
        """Add the record of removed messages to the next commit, and return its size in bytes; 0 if none is due."""
        if not self._has_new_removals or self._queue.is_deleted:
            return 0
        self._has_new_removals = False
        self._queue.set_note(_REMOVALS_NOTE, raw := encode(self.index.removals))
        self._engine.changed()
        return len(raw)

    async def removed(self, after: int, end: int, is_wanted: Callable[[str], object]) -> tuple[bool, list[Place]]:
        """Check whether messages of wanted topics were removed above the offset ``after``, up to ``end``.

        Returns whether any may have been, and the offset, stream and seqno of each such topic's last removed message.
        The list is empty if the topics of the removed messages are unknown.
        """
        removals = self.index.removals
        if max(after, removals.trimmed) < self._log.trimmed or (self.held and self._log.gaps.inside(after + 1, end)):
            await self.prune()
        if after < removals.unknown_until or max(after, self.indexed) < self._log.trimmed:
            return True, []
        topics = removals.topics.items() if after < removals.highest else ()
        places = [place for topic, place in topics if after < place[0] <= end and is_wanted(topic)]
        return bool(places), places
