"""The state of a moving shard: taken from one store, checked, and written into another under new ids. Pure."""

from collections.abc import Mapping

import msgspec

from dep2p.errors import ProtocolError
from dep2p.protocols.queues.batches.stored import KIND, BatchRecord, decode_record, is_batch_name
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.flow.moves import NO_MOVES, ShardMove
from dep2p.protocols.queues.operations.moves import ShardChannelState, ShardState
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import Cursor, CursorChange, DeadLetterRow, PartitionRecord, StateRow, StoreBatch
from dep2p.protocols.queues.registry.codec import moving_shard_value, queue_value
from dep2p.protocols.queues.registry.option_notes import given_in_notes, notes_of_shard
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.protocols.wire.cbor import encode_canonical


def is_at_rest(queue: Queue) -> bool:
    """Whether no consumer can be processing a message of the queue."""
    return not any(
        channel.in_flight or (isinstance(channel, ExclusiveChannel) and channel.has_absent_holder)
        for channel in queue.channels.values()
    )


def state_of(queue: Queue, record: PartitionRecord, definitions: Mapping[str, bytes]) -> ShardState:
    """Return the state of a frozen shard, from what its store has."""
    channels: dict[str, ShardChannelState] = {}
    for name, channel in queue.channels.items():
        if not channel.is_ephemeral:
            cursor = record.cursors.get(channel.id, Cursor(record.trimmed, record.trimmed))
            epochs = channel.group.locks.epochs().values() if isinstance(channel, ExclusiveChannel) else [0]
            channels[name] = ShardChannelState(
                ack_floor=cursor.ack_floor,
                delivered_up_to=cursor.delivered_up_to,
                done=record.done.get(channel.id, []),
                states=[(row.seq, row.attempts, row.due_us, row.history) for row in record.states.get(channel.id, ())],
                last_dead_id=channel.last_dead_id,
                epoch=max(epochs, default=0),
            )
    keys = [(key.split("/", 2), key) for key in _remembered_keys(queue) if key in definitions]
    notes = [("note", name, raw) for name, raw in notes_of_shard(queue.given).items()]
    return ShardState(
        definition=encode_canonical(moving_shard_value(queue)),
        last_seq=record.last_seq,
        trimmed=record.trimmed,
        gaps=record.gaps,
        channels=channels,
        remembered=[(kind, name, definitions[key]) for (kind, _partition, name), key in keys] + notes,
    )


def _remembered_keys(queue: Queue) -> dict[str, None]:
    return dict.fromkeys(
        [*queue.producers.keys(), *queue.dedup_window.keys(), *queue.note_keys(), *queue.batches.keys()]
    )


def batches_of(state: ShardState) -> dict[str, BatchRecord]:
    """Return the records of a shard's batches. In `ShardMove.channels`, their ids follow those of the channels.

    Raises ProtocolError.
    """
    stored = [(name, raw) for kind, name, raw in state.remembered if kind == KIND and is_batch_name(name)]
    try:
        return {name: decode_record(raw, BatchRecord) for name, raw in stored}
    except ValueError as error:
        raise ProtocolError(f"the other node sent a malformed batch: {error}") from None


def definitions_of_arrived(arriving: Queue, state: ShardState) -> dict[str, bytes]:
    """Return the definitions of the shard that replaces an arriving one.

    They come from another node, and a definition that cannot be read would stop this node's next start. So a registry
    of its own reads them first. Raises ProtocolError.
    """
    key, move = f"queue/{arriving.namespace}/{arriving.name}", arriving.move
    shard = _restored({key: state.definition})
    is_shard = shard.serves is not None and not (shard.locations or shard.pending_expansion or shard.is_expanded)
    if not is_shard or shard.channels.keys() != state.channels.keys():
        raise ProtocolError("the other node sent a state that is not a shard's")
    notes = {name: raw for kind, name, raw in state.remembered if kind == "note"}
    shard.set_options(given_in_notes(shard.options, notes))
    shard.partition_ids, shard.made_by, shard.moves = (move.partition,), arriving.made_by, NO_MOVES
    shard.move = ShardMove(number=move.number, stage="arrived", secret=move.secret)
    groups: dict[str, bytes] = {}
    for (name, each), channel_id in zip(state.channels.items(), move.channels, strict=False):
        channel = shard.channels[name]
        channel.id = channel_id
        if isinstance(channel, ExclusiveChannel):  # apps fence with the epoch: it must go on rising
            groups[channel.store_key] = encode_canonical([0, [], [], [[move.partition, each.epoch]]])
    remembered = {f"{kind}/{move.partition}/{name}": value for kind, name, value in state.remembered}
    for (name, record), rows in zip(batches_of(state).items(), move.channels[len(state.channels) :], strict=True):
        record.rows = rows
        remembered[f"{KIND}/{move.partition}/{name}"] = msgspec.msgpack.encode(record)
    own = {key: encode_canonical(queue_value(shard)), **groups}
    known = _remembered_keys(_restored({**own, **remembered}))
    return own | {name: value for name, value in remembered.items() if name in known}


def _restored(definitions: Mapping[str, bytes]) -> Queue:
    registry = QueueRegistry()
    registry.restore(definitions)
    queue = next(iter(registry.queues.values()))
    registry.load(queue, {})
    return queue


def write_positions(batch: StoreBatch, move: ShardMove, state: ShardState) -> None:
    """Write the cursors and the ends of the log, whose messages up to ``state.last_seq`` are in the store."""
    partition, last_seq = move.partition, state.last_seq
    for each, channel in zip(state.channels.values(), move.channels, strict=False):
        ack_floor = min(each.ack_floor, last_seq)
        batch.cursors[channel, partition] = CursorChange(
            Cursor(ack_floor, min(each.delivered_up_to, last_seq)),
            _inside(each.done, ack_floor + 1, last_seq),
            [StateRow(channel, partition, *row) for row in each.states],
        )
    if gaps := _inside(state.gaps, state.trimmed + 1, last_seq):
        batch.gaps[partition] = gaps
    if state.trimmed:
        batch.trims[partition] = min(state.trimmed, last_seq)


def write_last_dead_id(batch: StoreBatch, partition: int, channel: int, dead_id: int) -> None:
    """Let the store know the id of a dead letter that is gone, so that no other one gets it."""
    batch.dead_added.append(DeadLetterRow(channel, dead_id, partition, 0, 0, 0, b"", b"", b""))
    batch.dead_removed.append((channel, dead_id))


def _inside(given: list[tuple[int, int]], low: int, high: int) -> list[tuple[int, int]]:
    ranges = Ranges()
    for first, last in sorted(given):
        if max(first, low) <= min(last, high):
            ranges.add_range(max(first, low), min(last, high))
    return list(ranges)
