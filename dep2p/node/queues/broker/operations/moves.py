"""The shards of this node in a move: the old one lets itself be read, and the new one copies it.

The new shard copies into a partition of the store that no queue has yet, and becomes that partition's queue in one
commit. A copy that a crash or an error interrupts starts over. Stages: `dep2p.protocols.queues.flow.moves`.
"""

import hmac
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
import trio
from msgspec.structs import replace

from dep2p.errors import Dep2pError, ProtocolError, QueueAccessError, StreamClosedError
from dep2p.node.queues.broker.interfaces import OperatingEngine, RealmReach
from dep2p.node.queues.broker.operations.batches import page_items
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import ANSWER_BYTES
from dep2p.protocols.queues.batches.queue_batches import BATCHES_MAX
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.flow.moves import ShardMove
from dep2p.protocols.queues.operations.moves import (
    CopyShard,
    ReadShard,
    ShardPart,
    ShardProgress,
    ShardState,
    ShardTrail,
    StageShard,
    TrailShard,
)
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import DeadLetterRow, MessageRow, StoreBatch
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.registry.shard_state import (
    batches_of,
    definitions_of_arrived,
    is_at_rest,
    state_of,
    write_last_dead_id,
    write_positions,
)

_PAGE_ITEMS: Final = 4_096
_DEAD_ITEMS: Final = 64
_ROW_BYTES: Final = 32
"""Bytes of a row in a reply beside its fields, about."""
_STATE_BYTES_MAX: Final = 134_217_728
_CHANNELS_MAX: Final = 1_000
_RECALL_S: Final = 5.0
"""How often a draining shard asks for its messages back. A delivery may have crossed the last request."""
_COPY_S: Final = 1.0
"""Seconds after which a request to copy answers."""


class MovingShards:
    """The moving shards of one engine. Methods raise ``ValueError`` for a request that does not fit the stage."""

    def __init__(self, engine: OperatingEngine) -> None:
        self._engine = engine
        self._states: WeakKeyDictionary[Queue, bytes] = WeakKeyDictionary()
        self._copies: WeakKeyDictionary[Queue, _CopyProgress] = WeakKeyDictionary()
        self._loads: WeakKeyDictionary[Queue, tuple[float, int]] = WeakKeyDictionary()
        self._recalled_s: WeakKeyDictionary[Queue, float] = WeakKeyDictionary()
        self._copying = trio.Lock()
        """Only one copy runs at a time, since it may hold a large state in memory."""

    def note_loaded(self, queue: Queue) -> None:
        """Remember when a shard was read from the store, and its last number then."""
        if queue.serves is not None:
            self._loads[queue] = self._engine.now(), queue.logs[queue.partition_ids[0]].last_seq

    async def stage(self, namespace: str, request: StageShard) -> ShardProgress:
        """Enter a stage, durably."""
        queue = await self._engine.loaded(namespace, request.queue)
        if (queue.move.number, queue.move.stage, queue.move.secret) != (request.number, request.stage, request.secret):
            await self._engine.change(namespace, request.queue, partial(_enter, request))
            self._states.pop(queue, None)
            self._copies.pop(queue, None)
        if not queue.move.delivers:
            self._recall(queue)
        in_flight = sum(channel.in_flight for channel in queue.channels.values())
        return ShardProgress(is_ready=is_at_rest(queue) and (queue.move.takes or _is_written(queue)), left=in_flight)

    def _recall(self, queue: Queue) -> None:
        """A FIFO worker keeps a job until its retry, and the move would wait for that with all other keys."""
        now = self._engine.now()
        if now >= self._recalled_s.get(queue, -math.inf) + _RECALL_S:
            self._recalled_s[queue] = now
            for channel in list(queue.channels.values()):
                if isinstance(channel, ExclusiveChannel):
                    channel.recall()

    async def trail(self, namespace: str, request: TrailShard) -> ShardTrail:
        """Return the latest move, after a new target is durable."""
        if target := request.target:
            await self._engine.change(
                namespace, request.queue, lambda changes: changes.set_move(replace(changes.queue.move, target=target))
            )
        queue = await self._engine.loaded(namespace, request.queue)
        move, now = queue.move, self._engine.now()
        loaded_s, loaded_seq = self._loads.get(queue, (now, queue.logs[queue.partition_ids[0]].last_seq))
        trail = ShardTrail(number=move.number, stage=move.stage, target=move.target, wall_us=self._engine.wall_us())
        return replace(trail, loaded_for_s=now - loaded_s, loaded_seq=loaded_seq)

    async def read(self, namespace: str, request: ReadShard) -> ShardPart:
        """Return a part of the old shard. Raises QueueAccessError without the move's secret."""
        engine, after = self._engine, request.after
        queue = await engine.loaded(namespace, request.queue)
        is_source = queue.move.stage in ("copying", "draining", "frozen")
        if not is_source or not hmac.compare_digest(queue.move.secret, request.secret):
            raise QueueAccessError(f"{queue.name!r} is not moving to the requesting node")
        log = queue.logs[queue.partition_ids[0]]
        if request.part == "messages":
            end = log.visible
            scan = partial(engine.store.scan, log.id, after + 1, items_max=_PAGE_ITEMS, bytes_max=ANSWER_BYTES)
            rows = [row for row in await engine.call(scan) if row.seq <= end]
            rows = rows[: _fitting([len(row.meta) + len(row.body) for row in rows])]
            last = rows[-1].seq if rows else end
            end = last + sum([high - low + 1 for low, high in log.stored(last + 1, end)])
            return ShardPart(end=end, messages=tuple((row.seq, row.meta, row.body) for row in rows))
        if queue.move.stage != "frozen" or not is_at_rest(queue) or not _is_written(queue):
            raise ValueError(f"{queue.name!r} is not frozen yet")
        if request.part in ("dead", "outcomes"):
            if request.part == "dead":
                rows_id, items_max = queue.channel(request.channel).id, _DEAD_ITEMS
            elif (batch := queue.batches.by_name.get(request.batch)) is not None:
                rows_id, items_max = batch.record.rows, page_items(batch.record)
            else:
                raise ValueError(f"{queue.name!r} has no such batch")
            dead = await engine.call(partial(engine.store.scan_dead_letters, rows_id, after, items_max=items_max))
            dead = dead[: _fitting([len(row.meta) + len(row.body) + len(row.history) for row in dead])]
            return ShardPart(dead=tuple((row.id, *row[3:]) for row in dead))
        if not after:
            await engine.flush()
            record = await engine.call(engine.store.load_partition, log.id)
            self._states[queue] = msgspec.msgpack.encode(state_of(queue, record, await engine.call(engine.store.load)))
        if queue not in self._states:
            raise ValueError(f"the node of {queue.name!r} has restarted: read its state from the start")
        return ShardPart(end=len(self._states[queue]), state=self._states[queue][after : after + ANSWER_BYTES])

    async def copy(self, namespace: str, request: CopyShard) -> ShardProgress:
        """Copy for a moment. Raises what the old shard's node raises, QueueFullError, StoreError, ProtocolError."""
        realm = self._engine.realms.get(namespace)
        if realm is None:
            raise StreamClosedError("this node has not joined the queue's realm")
        async with self._copying:
            queue = await self._engine.loaded(namespace, request.queue)
            if (queue.move.stage, queue.move.secret) == ("arrived", request.secret):
                return ShardProgress(is_ready=True)
            # After a failed or cancelled write the store's part is not known: the copy comes back only when it is.
            progress = self._copies.pop(queue, None) or _CopyProgress()
            try:
                return await _ShardCopy(self._engine, realm, queue, request, progress).step()
            finally:
                if progress.is_sound and queue.move.secret == request.secret:
                    self._copies[queue] = progress


def _enter(request: StageShard, changes: QueueChanges) -> Callable[[], None]:
    queue, before = changes.queue, changes.queue.move
    if queue.serves is None and not before.number:
        is_unused = not (queue.channels or queue.schedules or any(log.last_seq for log in queue.logs.values()))
        if not is_unused or queue.locations or len(queue.logs) != 1 or queue.is_ephemeral or queue.options.capture:
            raise ValueError(f"the queue {queue.name!r} is not a shard")
        before = ShardMove(stage="left")
    if request.stage == "arrived":
        raise ValueError("a shard can arrive only through the operation copy")
    move = replace(before.entered(request.number, request.stage, request.secret), partition=0, channels=())
    changes.remove_copy()
    return changes.vacate(move) if move.stage == "left" else changes.set_move(move)


def _is_written(queue: Queue) -> bool:
    return all(log.visible >= log.last_used for log in queue.logs.values())


def _fitting(sizes: list[int]) -> int:
    """Return how many rows fit into a reply; one at least."""
    total = 0
    for count, size in enumerate(sizes):
        total += size + _ROW_BYTES
        if count and total > ANSWER_BYTES:
            return count
    return len(sizes)


@dataclass(slots=True)
class _CopyProgress:
    """The progress of a copy."""

    is_sound: bool = False
    """Whether the store has just what these numbers say."""
    seq: int = 0
    size_bytes: int = 0
    dead_ids: dict[int, int] = field(default_factory=dict[int, int])
    """The last dead letter or outcome that was copied, by the new id of its channel or batch."""


@dataclass(frozen=True, slots=True)
class _ShardCopy:
    """One request to copy."""

    engine: OperatingEngine
    realm: RealmReach
    queue: Queue
    request: CopyShard
    progress: _CopyProgress

    async def step(self) -> ShardProgress:
        if not self.progress.is_sound:
            await self._change(self._begin)
        until_s = trio.current_time() + _COPY_S
        while left := await self._copy_messages():
            if trio.current_time() >= until_s:
                return ShardProgress(is_ready=False, left=left)
        if not self.request.is_frozen:
            return ShardProgress(is_ready=True)
        state = await self._read_state()
        reads = _row_reads(state)
        if len(self.queue.move.channels) != len(reads):
            ids = tuple(self.engine.registry.new_channel_id() for _ in reads)
            await self._change(lambda changes: changes.set_move(replace(self.queue.move, channels=ids)))
        until_s = trio.current_time() + _COPY_S
        for (read, last_id), channel in zip(reads, self.queue.move.channels, strict=True):
            while self.progress.dead_ids.get(channel, 0) < last_id:
                if trio.current_time() >= until_s:
                    return ShardProgress(is_ready=False)
                await self._copy_rows(read, channel, last_id)
        await self._arrive(state)
        return ShardProgress(is_ready=True)

    def _begin(self, changes: QueueChanges) -> Callable[[], None]:
        changes.remove_copy()
        (partition,) = self.engine.registry.new_partition_ids(1)
        return changes.set_move(replace(self.queue.move, partition=partition, channels=()))

    async def _copy_messages(self) -> int:
        """Copy one page; return about how many messages are left."""
        part = await self._read(ReadShard(queue="", secret="", part="messages", after=self.progress.seq))
        rows = [MessageRow(self.queue.move.partition, *row) for row in part.messages]
        if not rows:
            return 0
        self._admit([self.progress.seq, *(row.seq for row in rows)], sum(len(row.body) for row in rows))
        await self._write(partial(_append, rows, compression=self.queue.options.compression))
        self.progress.seq = rows[-1].seq
        return max(0, part.end - rows[-1].seq)

    async def _copy_rows(self, read: ReadShard, channel: int, last_id: int) -> None:
        after, partition = self.progress.dead_ids.get(channel, 0), self.queue.move.partition
        part = await self._read(replace(read, after=after))
        rows = [DeadLetterRow(channel, row[0], partition, *row[1:]) for row in part.dead]
        if rows:
            self._admit([after, *(row.id for row in rows)], sum(len(row.body) for row in rows))
            await self._write(lambda batch: batch.dead_added.extend(rows))
        else:
            await self._write(lambda batch: write_last_dead_id(batch, partition, channel, last_id))
        self.progress.dead_ids[channel] = rows[-1].id if rows else last_id

    def _admit(self, numbers: list[int], size: int) -> None:
        if any(before >= after for before, after in pairwise(numbers)):
            raise ProtocolError(f"the node {self.request.source} sent rows out of their order")
        self.realm.admit_bytes(self.queue.name, self.progress.size_bytes + size)
        self.progress.size_bytes += size

    async def _read_state(self) -> ShardState:
        raw = bytearray()
        while True:
            part = await self._read(ReadShard(queue="", secret="", part="state", after=len(raw)))
            if part.end > _STATE_BYTES_MAX:
                raise ProtocolError(f"the shard's state has {part.end} bytes: at most {_STATE_BYTES_MAX} can move")
            raw += part.state
            if len(raw) >= part.end or len(part.state) < ANSWER_BYTES:
                break
        try:
            state = msgspec.msgpack.decode(raw, type=ShardState)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ProtocolError(f"the node {self.request.source} sent a malformed state: {error}") from None
        ids = len(_row_reads(state))
        if (
            ids != (len(self.queue.move.channels) or min(ids, _CHANNELS_MAX + BATCHES_MAX))
            or state.last_seq < self.progress.seq
        ):
            self.progress.is_sound = False
            raise ProtocolError(f"the state of the node {self.request.source} does not fit its earlier answers")
        return state

    async def _arrive(self, state: ShardState) -> None:
        move = self.queue.move
        definitions = definitions_of_arrived(self.queue, state)
        if self.progress.seq < state.last_seq:
            # The last messages are gone. A store learns a number from its row, and must not give it again.
            await self._write(partial(_append, [MessageRow(move.partition, state.last_seq, b"", b"")]))
            state.gaps.append((self.progress.seq + 1, state.last_seq))

        def plan(changes: QueueChanges) -> Callable[[], None]:
            write_positions(changes.batch, move, state)
            return changes.replace_by(definitions)

        await self._change(plan)

    async def _read(self, request: ReadShard) -> ShardPart:
        source = self.request.source
        try:
            return await self.realm.at(source).ask(replace(request, queue=self.queue.name, secret=self.request.secret))
        except UNREACHABLE_ERRORS as error:
            raise Dep2pError(f"the new node cannot read from {source}: {error}") from error

    async def _write(self, write: Callable[[StoreBatch], None]) -> None:
        def plan(changes: QueueChanges) -> Callable[[], None]:
            write(changes.batch)
            return lambda: None

        await self._change(plan)

    async def _change(self, plan: Callable[[QueueChanges], Callable[[], None]]) -> None:
        def checked(changes: QueueChanges) -> Callable[[], None]:
            move = changes.queue.move
            if changes.queue is not self.queue or (move.stage, move.secret) != ("arriving", self.request.secret):
                raise ValueError(f"{self.queue.name!r} is not arriving in this move")
            return plan(changes)

        self.progress.is_sound = False
        await self.engine.change(self.queue.namespace, self.queue.name, checked)
        self.progress.is_sound = True


def _row_reads(state: ShardState) -> list[tuple[ReadShard, int]]:
    """Return the request for each channel's dead letters and for each batch's outcomes, with their last id."""
    read = ReadShard(queue="", secret="", part="dead", after=0)
    dead = [(replace(read, channel=name), each.last_dead_id) for name, each in state.channels.items()]
    batches = batches_of(state).items()
    return dead + [(replace(read, part="outcomes", batch=name), each.last_row) for name, each in batches]


def _append(rows: list[MessageRow], batch: StoreBatch, compression: str = "auto") -> None:
    batch.appends += rows
    if compression != "auto":
        batch.compression[rows[0].partition] = compression
    batch.groups.append(len(rows))
