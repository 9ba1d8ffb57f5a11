"""Read-only views of the queues of this node."""

from typing import Final, NamedTuple, TypedDict

from dep2p.errors import ProtocolError
from dep2p.node.queues.access import rights_name
from dep2p.node.queues.broker.filtered_backlogs import FilteredBacklogs
from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.admin import (
    ChannelConsumers,
    ChannelInfo,
    ConsumerInfo,
    KeyRange,
    LockInfo,
    PartitionInfo,
    QueueAccess,
    QueueInfo,
    QueueRoute,
    QueueSummary,
    RangeBarrier,
)
from dep2p.protocols.queues.aging.retention import retains
from dep2p.protocols.queues.blocks import BlockPart, MessageBlock
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.chosen_options import chosen_in
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.failure_history import failures_of
from dep2p.protocols.queues.message import QueuedMessage, damaged, decode_row, encode_meta, is_damaged
from dep2p.protocols.queues.ordering.assignment import Strategy, assign_partitions
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.read_marks import reader_lags
from dep2p.protocols.queues.records import MessageRow

_PAGE_ITEMS: Final = 256
_NAME_DIGITS: Final = 8
"""Hex digits shown of a member's name. A peer that knows the whole name could speak for that consumer."""
_LOOKED_AT_MAX: Final = 100_000
"""The most messages that one peek at a channel scans to find unfinished ones."""


class _Numbers(TypedDict):
    name: str
    capture: str
    shard_of: str
    controller: str
    messages: int
    bytes: int
    kept: int
    kept_bytes: int
    in_flight: int
    deferred: int
    dead: int
    channel_count: int
    consumers: int
    is_paused: bool
    counts: dict[str, int]


_LAST_ERROR_CHARS: Final = 200
"""A reply lists up to a thousand messages, so each has only the start of its error."""


class StoredMessage(NamedTuple):
    """A message of a log, human-readable."""

    partition: int
    seq: int
    published_us: int
    due_us: int
    attempts: int
    state: str
    attributes: bytes
    body: bytes
    last_error: str = ""


class QueueInspector:
    """Describes the queues of one engine."""

    def __init__(self, engine: EngineCore) -> None:
        self._engine = engine
        self.backlogs: FilteredBacklogs = FilteredBacklogs(self.page)

    async def summary(self, namespace: str, name: str) -> QueueSummary:
        """The queue in numbers."""
        return QueueSummary(**await self._numbers(namespace, name))

    async def info(self, namespace: str, name: str, access: QueueAccess) -> QueueInfo:
        """The queue in numbers, with options and channels."""
        await self.backlogs.scan([await self._engine.loaded(namespace, name)])
        numbers = await self._numbers(namespace, name)
        queue = self._engine.registry.find(namespace, name)
        channels = tuple(_channel(channel, self.backlogs.ready(channel)) for channel in queue.channels.values())
        captures = self._engine.captures.get(namespace)
        copies = () if captures is None else captures.copies_of(name)
        return QueueInfo(
            **numbers,
            options=queue.options,
            chosen=chosen_in(queue.given),
            access=access,
            channels=channels,
            limits=queue.pace.limits,
            copies=copies,
            history_since_s=queue.retention.since_s,
            history_fits_s=None if captures is None else captures.history_fits_s(name),
            unindexed=0 if captures is None else captures.unindexed(name),
            unconfirmed=0 if captures is None else captures.unconfirmed(name),
            readers=reader_lags(queue, self._engine.wall_us()),
            batches=queue.batches.infos(),
            ended_batches=queue.batches.ended(self._engine.wall_us()),
            result_bytes=queue.batches.size_bytes,
        )

    async def _numbers(self, namespace: str, name: str) -> "_Numbers":
        queue = await self._engine.loaded(namespace, name)
        channels = list(queue.channels.values())
        distributed = rights_name(name, queue)
        return {
            "name": name,
            "shard_of": "" if distributed == name else distributed,
            "controller": "" if distributed == name else queue.made_by,
            "capture": queue.options.capture,
            "messages": queue.items,
            "bytes": queue.size_bytes,
            "kept": queue.kept_items,
            "kept_bytes": queue.kept_bytes,
            "in_flight": sum(channel.in_flight for channel in channels),
            "deferred": sum(channel.deferred for channel in channels),
            "dead": sum(channel.dead_items for channel in channels),
            "channel_count": len(channels),
            "consumers": sum(len(channel.consumers) for channel in channels),
            "is_paused": queue.is_paused,
            "counts": dict(queue.counts),
        }

    async def route(self, namespace: str, name: str) -> QueueRoute:
        """The route table."""
        queue = await self._engine.loaded(namespace, name)
        routes = queue.routes
        return QueueRoute(
            version=routes.version,
            partitions=tuple(
                PartitionInfo(partition=log.id, messages=log.items, bytes=log.bytes, last_seq=log.visible)
                for log in queue.logs.values()
            ),
            routes=tuple(
                KeyRange(
                    low=route.low,
                    high=route.high,
                    partition=route.partition,
                    after=tuple(RangeBarrier(partition=each.partition, up_to=each.end_seq) for each in route.after),
                )
                for route in routes.routes
            ),
        )

    async def group(self, namespace: str, name: str, channel: str) -> ChannelConsumers:
        """The consumers of a channel, and the holder of each partition."""
        queue = await self._engine.loaded(namespace, name)
        found = queue.channel(channel)
        if not isinstance(found, ExclusiveChannel):
            names = [consumer.id.encode() for consumer in found.consumers.values()]
            shared = assign_partitions(Strategy.SHARED, queue.partition_ids, names, {})
            consumers = tuple(
                ConsumerInfo(
                    consumer=consumer.id,
                    partitions=tuple(shared[consumer.id.encode()]),
                    in_flight=len(consumer.held),
                    is_stalled=consumer.is_stalled,
                )
                for consumer in found.consumers.values()
            )
            return ChannelConsumers(exclusive=False, consumers=consumers, locks=())
        coordinator, now = found.group.coordinator, self._engine.now()
        held = {consumer.id: len(consumer.held) for consumer in found.consumers.values()}
        return ChannelConsumers(
            exclusive=True,
            version=coordinator.version,
            lease_s=found.group.lease_s,
            readable=tuple(coordinator.partitions),
            consumers=tuple(
                ConsumerInfo(
                    consumer=member.label,
                    member=name.hex()[:_NAME_DIGITS],
                    partitions=tuple(coordinator.assignment.get(name, ())),
                    in_flight=held.get(member.label, 0),
                    is_stalled=member.label in found.consumers and found.consumers[member.label].is_stalled,
                    since_s=member.since_us / 1e6,
                    lease_left_s=round(max(0.0, member.until - now), 3),
                )
                for name, member in coordinator.members.items()
            ),
            locks=tuple(
                LockInfo(
                    partition=lock.partition,
                    epoch=lock.epoch,
                    member=lock.holder.hex()[:_NAME_DIGITS],
                    consumer=coordinator.members[lock.holder].label if lock.holder in coordinator.members else "",
                    since_s=lock.since_us / 1e6,
                )
                for lock in found.group.locks.all()
            ),
        )

    async def peek(
        self, namespace: str, name: str, channel: str | None = None, *, items_max: int, bytes_max: int = 1 << 20
    ) -> list[StoredMessage]:
        """The oldest unfinished messages of the log, or those that a channel has not done."""
        queue = await self._engine.loaded(namespace, name)
        found: list[StoredMessage] = []
        chosen = None if channel is None else queue.channel(channel)
        size = 0
        for log in queue.logs.values():
            after = log.trimmed if chosen is None else max(log.trimmed, chosen.ack_floor(log.id))
            looked_at = 0
            while len(found) < items_max and size < bytes_max and looked_at < _LOOKED_AT_MAX:
                passed = log.kept if chosen is None else chosen.position(log.id).done
                after = (passed.around(after + 1) or (0, after))[1]
                messages = await self.page(log, after + 1, min(_PAGE_ITEMS, items_max), bytes_max)
                if not messages:
                    break
                for message in messages:
                    after = message.seq
                    looked_at += 1
                    if message.seq in log.kept if chosen is None else chosen.is_done(log.id, message.seq):
                        continue
                    found.append(
                        _in_all_channels(queue, log, message)
                        if chosen is None
                        else stored_message(log.id, message, chosen)
                    )
                    size += len(message.body)
                    if len(found) >= items_max or size >= bytes_max:
                        break
        return found

    async def read_log(
        self, namespace: str, name: str, *, after: tuple[int, int] | None, items_max: int, bytes_max: int = 1 << 20
    ) -> list[StoredMessage]:
        """Messages of the log, partition by partition."""
        queue = await self._engine.loaded(namespace, name)
        if after is not None and after[0] not in queue.logs:
            raise ValueError("that position belongs to another queue")
        for log in list(queue.logs.values()):
            if after is not None and log.id < after[0]:
                continue
            start = log.trimmed if after is None or log.id != after[0] else max(after[1], log.trimmed)
            while messages := await self.page(log, start + 1, items_max, bytes_max):
                if shown := shown_messages(queue, log, messages):
                    return shown
                start = messages[-1].seq
        return []

    async def page(self, log: PartitionLog, from_seq: int, items_max: int, bytes_max: int) -> list[QueuedMessage]:
        """Read stored messages from a number on; one at least, if there is any."""
        if log.is_pinned:
            found = [log.rows[seq] for seq in sorted(log.rows) if from_seq <= seq <= log.visible]
            return found[:items_max]
        return [log.dated(readable(row)) for row in await self.rows(log, from_seq, items_max, bytes_max)]

    async def block_after(self, log: PartitionLog, after: int, last: BlockPart) -> MessageBlock | None:
        """Return the block of the next message, up to a part; None if that message is in no sound block."""
        blocks, rest = self._engine.blocks, log.stored(after + 1, log.visible)
        if blocks is None or not rest:
            return None
        block = await self._engine.call(blocks.block_after, log.id, rest[0][0] - 1, last)
        return block if block is not None and rest[0][0] in block.seqs else None

    async def rows(self, log: PartitionLog, from_seq: int, items_max: int, bytes_max: int) -> list[MessageRow]:
        """Do as `page`, without decoding the messages."""
        if log.is_pinned:
            found = await self.page(log, from_seq, items_max, bytes_max)
            return [MessageRow(log.id, each.seq, encode_meta(each), each.body) for each in found]
        rows = await self._engine.call(self._scan, log.id, from_seq, items_max, bytes_max)
        while rows and rows[-1].seq > log.visible:
            rows.pop()
        return rows

    def _scan(self, partition: int, from_seq: int, items_max: int, bytes_max: int) -> list[MessageRow]:
        return self._engine.store.scan(partition, from_seq, items_max=items_max, bytes_max=bytes_max)


def _channel(channel: Channel, ready: int) -> ChannelInfo:
    counts = channel.counts
    return ChannelInfo(
        name=channel.name,
        ready=ready,
        in_flight=channel.in_flight,
        deferred=channel.deferred,
        dead=channel.dead_items,
        consumers=len(channel.consumers),
        consumer_names=tuple(consumer.id for consumer in list(channel.consumers.values())[:100]),
        is_paused=channel.is_paused,
        filter="" if channel.filter is None else channel.filter.text,
        exclusive=channel.is_exclusive,
        delivered=counts["delivered"],
        finished=counts["finished"],
        requeued=counts["requeued"],
        timed_out=counts["timed_out"],
        counts=dict(counts),
        limits=channel.pace.limits,
        held_back=channel.held_back[0],
    )


def stored_message(partition: int, message: QueuedMessage, channel: Channel | None) -> StoredMessage:
    attempts, state = 0, "damaged" if is_damaged(message) else ""
    due_us, last_error = message.due_us, ""
    if channel is not None:
        attempts = channel.attempts_of(partition, message.seq)
        if (row := channel.position(partition).states.get(message.seq)) is not None:
            due_us = row.due_us or due_us
            last_error = next((each.reason for each in reversed(failures_of(row.history))), "")
        if is_held(channel, partition, message.seq):
            state = "in flight"
    return StoredMessage(
        partition,
        message.seq,
        message.published_us,
        due_us,
        attempts,
        state,
        message.attributes,
        message.body,
        last_error[:_LAST_ERROR_CHARS],
    )


def is_held(channel: Channel, partition: int, seq: int) -> bool:
    """Whether a consumer of a channel has a message."""
    return any((partition, seq) in consumer.held for consumer in channel.consumers.values())


def due_us_in(channel: Channel, partition: int, message: QueuedMessage) -> int | None:
    """Return when a message is due in a channel (0: it is not deferred), or None when the channel will not get it."""
    position = channel.position(partition)
    if position.is_done(message.seq) or message.only_channel not in (0, channel.id) or is_damaged(message):
        return None
    if channel.filter and not message.only_channel and not channel.filter.matches(message.attributes, message.body):
        return None
    state = position.states.get(message.seq)
    return message.due_us if state is None else state.due_us


def shown_messages(queue: Queue, log: PartitionLog, messages: list[QueuedMessage]) -> list[StoredMessage]:
    """Return messages with their state in the queue. Finished ones that no retention keeps are as good as gone."""
    shown: list[StoredMessage] = []
    for message in messages:
        stored = stored_message(log.id, message, None)
        if message.seq in log.kept:
            if retains(queue.options):
                shown.append(stored._replace(state=stored.state or "finished"))
        elif not log.is_gone(message.seq):
            shown.append(_in_all_channels(queue, log, message))
    return shown


def _in_all_channels(queue: Queue, log: PartitionLog, message: QueuedMessage) -> StoredMessage:
    """Return an unfinished message as the channel sees it that has tried it most often, with its earliest due time."""
    times = {each: at for each in queue.channels.values() if (at := due_us_in(each, log.id, message)) is not None}
    views = [stored_message(log.id, message, each) for each in times or [None]]
    most_tried = max(views, key=lambda each: each.attempts)
    state = max(each.state for each in views)  # in flight, if it is so in any channel
    return most_tried._replace(due_us=min(times.values(), default=message.due_us), state=state)


def readable(row: MessageRow) -> QueuedMessage:
    """Decode a stored message; a damaged one becomes a stand-in that displays can show."""
    try:
        return decode_row(row)
    except ProtocolError:
        return damaged(row.seq)
