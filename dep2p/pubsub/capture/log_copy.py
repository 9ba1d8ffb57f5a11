"""A capturing queue as one copy among several: its index, the runs of its log, and the expiry of repaired messages."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.seams import entropy
from dep2p.errors import ProtocolError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.capture.log_index import Floors, LogIndex, Removals
from dep2p.protocols.capture.wire import Place, S, decode, encode
from dep2p.protocols.queues.attributes import repaired_us
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.queue import Queue
from dep2p.pubsub.capture.envelope import captured_envelope, identify, stream_of
from dep2p.queues.broker.engine import QueueEngine

_REMOVALS_NOTE: Final = "removals"
_RUNS_NOTE: Final = "runs"
_REPAIRED_NOTE: Final = "repaired"
_ALIGNED_NOTE: Final = "aligned"
_RUNS_MAX: Final = 256
_PRUNED_KEYS_PER_S: Final = 20_000
_NOTE_BYTES_PER_S: Final = 16_384
"""A large index is pruned less often."""
_PERIODS: Final = 64
_EXPIRED_PER_TICK: Final = 8_192

Scan = Callable[[int], Awaitable[tuple[list[QueuedMessage], int]]]


class _Runs(Struct):
    """The random id of each start of the log, and its last number then. A backup lacks the later ones."""

    starts: list[tuple[int, int]] = []


class _Repaired(Struct):
    """Consecutive repaired messages that were first stored at about the same time."""

    low: int
    high: int
    period: int
    stored_us: int


class LogCopy:
    """The state of one loaded capturing queue that repair needs. Its calls raise StoreError."""

    def __init__(self, engine: QueueEngine, queue: Queue, scan: Scan) -> None:
        self._engine = engine
        self._queue = queue
        self._scan = scan
        log = self._log = queue.logs[queue.partition_ids[0]]
        removals = self._note(_REMOVALS_NOTE, Removals(Floors()))
        self.index: LogIndex = LogIndex(removals)
        self._aligned_until = log.trimmed
        if _RUNS_NOTE not in queue.notes:  # it is new, or from dep2p 0.3, which kept no record of removals
            for channel in (None, *queue.channels.values()):
                queue.begin_at(channel, engine.wall_us())
            if log.trimmed or (queue.channels and log.gaps.items):
                removals.forgotten_us = engine.wall_us()
                self._note_unknown_removals()
        if removals.trimmed < log.trimmed:
            removals.trimmed = log.trimmed
            self._note_unknown_removals()
        self.run: int = 1 + entropy.randbits(47)
        self._starts = [*self._note(_RUNS_NOTE, _Runs()).starts[-_RUNS_MAX:], (self.run, log.visible)]
        queue.set_note(_RUNS_NOTE, encode(_Runs(self._starts)))
        engine.changed()
        self.indexed: int = log.trimmed
        """The number up to which the log is indexed."""
        self.covered: dict[int, int] = {}
        """See `Page.covered`. Repair replaces it, and never changes it."""
        self._lock = trio.Lock()
        self._pruned = (log.trimmed, log.gaps.items)
        self._prune_at_s = 0.0
        self._repaired: list[_Repaired] = []

    def _note(self, name: str, default: S) -> S:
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

    def note_aligned(self, at_us: int) -> None:
        """Note that this copy has had everything that the other copies had stored by a Unix time."""
        if at_us and self._aligned_until < self._log.visible and not self._queue.is_deleted:
            self._aligned_until = self._log.visible
            self._queue.set_note(_ALIGNED_NOTE, at_us.to_bytes(8))
            self._engine.changed()

    def may_have_removed(self, message: RpcMessage, stored_us: int) -> bool:
        """Return whether a message that no floor covers may have been here before."""
        is_old = stored_us < self.index.removals.forgotten_us and not self._queue.options.capture_last
        return is_old and not self.index.has_earlier(stream_of(message), int.from_bytes(message.seqno))

    @property
    def age_max_s(self) -> float:
        """The age at which a message expires here; 0: never."""
        options = self._queue.options
        return min(filter(None, (options.retention_s, options.ttl_s)), default=0.0)

    def run_ends(self) -> dict[int, int]:
        """Return the last number that the log has kept of each run that it knows."""
        ends = [*(end for _, end in self._starts[1:]), self._log.visible]
        return {run: end for (run, _), end in zip(self._starts, ends, strict=True)}

    def seq_of(self, key: bytes) -> int:
        """Return the number of a stored message, or 0."""
        seq = self.index.seq_of(key)
        return 0 if self._log.is_gone(seq) else seq

    def stored(self, first_seq: int, messages: Sequence[RpcMessage]) -> None:
        """Index messages from their authors that were just committed, which saves reading them back."""
        if first_seq == self.indexed + 1:
            for seq, each in enumerate(messages, first_seq):
                self.index.add((seq, stream_of(each), int.from_bytes(each.seqno)), each.topic, is_repaired=False)
            self.indexed += len(messages)

    def has(self, message: RpcMessage) -> bool:
        """Return whether a message is in the index."""
        return self.index.has(stream_of(message), int.from_bytes(message.seqno))

    async def update(self) -> None:
        """Index what the log has now. A cancelled call keeps its progress."""
        until = self._log.visible
        while self.indexed < until:
            async with self._lock:
                messages, end = await self._scan(self.indexed)
                if self._log.trimmed > self.indexed:
                    self._note_unknown_removals()
                for message in messages:
                    self._add(message)
                self.indexed = max(self.indexed, end)

    async def note_repair(self) -> None:
        """Commit that the log is about to get messages from another copy."""
        if _REPAIRED_NOTE not in self._queue.notes:
            self._queue.set_note(_REPAIRED_NOTE, b"\x01")
            await self._engine.flush()

    async def update_if_repaired(self) -> None:
        """Do `update`, unless the log was never repaired: its authors and readers need not wait after a start."""
        if _REPAIRED_NOTE in self._queue.notes:
            await self.update()

    def _add(self, message: QueuedMessage) -> None:
        if not (envelope := captured_envelope(message)):
            return
        (stream, seqno, topic), seq, stored_us = identify(envelope), message.seq, repaired_us(message.attributes)
        self.index.add((seq, stream, seqno), topic, is_repaired=bool(stored_us))
        period_us = self.age_max_s * 1e6 / _PERIODS
        if stored_us and 0 < period_us < message.published_us - stored_us:
            period, last = int(stored_us // period_us), self._repaired[-1] if self._repaired else None
            if last is not None and (last.high + 1, last.period) == (seq, period):
                last.high, last.stored_us = seq, max(last.stored_us, stored_us)
            else:
                self._repaired.append(_Repaired(seq, seq, period, stored_us))

    async def tick(self) -> None:
        """Follow the log."""
        await self.update()
        self._expire()
        if trio.current_time() >= self._prune_at_s:
            await self.prune()

    def _expire(self) -> None:
        """Remove repaired messages by their first time: the queue's retention counts from their arrival here."""
        log, room = self._log, _EXPIRED_PER_TICK
        oldest_us = self._engine.wall_us() - self.age_max_s * 1e6 if self.age_max_s else 0
        for each in self._repaired:
            for low, high in log.kept.inside(each.low, each.high) if each.stored_us < oldest_us else ():
                for seq in range(low, min(high + 1, low + room)):
                    self._queue.withdraw(log, seq)
                    room -= 1
                self._engine.changed()
        self._repaired = [each for each in self._repaired if log.stored(each.low, each.high)]

    async def prune(self) -> None:
        """Take removed messages out of the index, and store that they must not come back."""
        log, queue = self._log, self._queue
        async with self._lock:
            if (state := (log.trimmed, log.gaps.items)) == self._pruned:
                return
            keys, are_replaced = len(self.index.keys), queue.options.capture_last and log.trimmed < log.visible
            walked = 0
            for count in self.index.prune(log.is_gone, log.trimmed, are_replaced=are_replaced):
                walked += count + 1
                if count:
                    await trio.lowlevel.checkpoint()
            self._pruned, pause_s = state, (walked - keys + len(self.index.keys)) / _PRUNED_KEYS_PER_S
            if not are_replaced and not queue.is_deleted:
                queue.set_note(_REMOVALS_NOTE, raw := encode(self.index.removals))
                self._engine.changed()
                pause_s += len(raw) / _NOTE_BYTES_PER_S
            self._prune_at_s = trio.current_time() + pause_s

    async def removed(self, after: int, end: int, is_wanted: Callable[[str], object]) -> tuple[bool, list[Place]]:
        """Return whether wanted messages may have left a part of the log, and the last of each topic if known."""
        removals = self.index.removals
        if max(after, removals.trimmed) < self._log.trimmed:
            await self.prune()
        if after < removals.unknown_until or max(after, self.indexed) < self._log.trimmed:
            return True, []
        topics = removals.topics.items() if after < removals.highest else ()
        places = [place for topic, place in topics if after < place[0] <= end and is_wanted(topic)]
        return bool(places), places
