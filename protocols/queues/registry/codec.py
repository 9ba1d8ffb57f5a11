"""The stored form of queues without their messages: small values by key, read at once when a node starts. Pure."""

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final, NamedTuple, cast

import msgspec

from dep2p.base.encoding.cbor import BYTES, Bounds, item_end
from dep2p.errors import ProtocolError
from dep2p.protocols.queues.filters import Filter
from dep2p.protocols.queues.flow.limits import (
    NO_CHANNEL_LIMITS,
    NO_QUEUE_LIMITS,
    ChannelLimits,
    DeliveryPace,
    PublishPace,
    QueueLimits,
)
from dep2p.protocols.queues.flow.moves import NO_MOVES, NOT_MOVED, QueueMoves, ShardMove
from dep2p.protocols.queues.flow.schedule import StoredSchedule
from dep2p.protocols.queues.names import is_ephemeral
from dep2p.protocols.queues.options import COUNT_STORED_MAX, DEFAULTS, QueueOptions, compact_options, options_as_dict
from dep2p.protocols.queues.ordering.placement import Served, ShardLocation, locations_from
from dep2p.protocols.queues.ordering.route_table import RouteTable
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import Run, UnknownFields
from dep2p.protocols.wire.cbor import decode_bounded, encode_canonical

_OPTIONS_KEY: Final = encode_canonical("options")
_EMPTY_MAP: Final = encode_canonical({})
_BIG_NUMBER_TAG: Final = b"\xc2"
_OPTIONS_TRIED: Final = 16
_VERSION: Final = 2
_OPTIONS: Final = options_as_dict(QueueOptions()) | DEFAULTS
"""The known options, and by their defaults the type of each."""


class ChannelDefinition(NamedTuple):
    """The stored form of a channel."""

    name: str
    id: int
    filter: Filter | None
    is_paused: bool
    is_exclusive: bool


class FlowDefinition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored limits and moves of a queue; in JSON, which has fractions."""

    limits: QueueLimits = NO_QUEUE_LIMITS
    channels: dict[str, ChannelLimits] = {}
    move: ShardMove = NOT_MOVED
    moves: QueueMoves = NO_MOVES

    def restore(self, queue: Queue) -> None:
        """Give them to a queue that has its channels."""
        queue.pace, queue.move, queue.moves = PublishPace(self.limits), self.move, self.moves
        for name, limits in self.channels.items():
            queue.channels[name].pace = DeliveryPace(limits)


class QueueDefinition(NamedTuple):
    """The stored form of a queue."""

    options: QueueOptions
    has_nulls: bool
    """Whether an option that nobody has set is None. Otherwise it has its default, and the queue's notes tell."""
    partitions: list[int]
    routes: RouteTable | None
    """The routes; None: those of a new queue."""
    is_paused: bool
    locations: dict[int, ShardLocation]
    pending_expansion: dict[int, ShardLocation]
    made_by: str
    serves: Served | None
    channels: list[ChannelDefinition]
    flow: FlowDefinition | None
    unknown_fields: UnknownFields | None


class _StoredChannel(msgspec.Struct, array_like=True):
    """The list of a channel in its queue's definition."""

    id: int
    filter: str
    paused: bool
    exclusive: bool = False


class _StoredQueue(msgspec.Struct, kw_only=True):
    """The map of a queue's definition. Other fields, of a later release, go to `UnknownFields`."""

    version: int = 1
    """From 2 on, an option that nobody has set is null."""
    options: dict[str, bool | int | str | None]
    """Numbers with a fraction are texts: our CBOR has none."""
    partitions: list[int]
    paused: bool
    channels: dict[str, _StoredChannel]
    routes: object = None
    places: list[object] = []
    growing: list[object] = []
    made_by: str = ""
    serves: tuple[int, int, int, int] | None = None
    flow: bytes = b""


_QUEUE_FIELDS: Final = frozenset(_StoredQueue.__struct_fields__)
_CHANNEL_ITEMS: Final = len(_StoredChannel.__struct_fields__)
_ALL_KNOWN: Final = UnknownFields({}, {}, {})


def decode_value(raw: bytes, key: str) -> object:
    """Decode a stored value. Raises ProtocolError."""
    return decode_bounded(raw, f"the definition {key}", depth_max=8, entries_max=100_000)


def decode_ids(raw: bytes, key: str) -> tuple[int, int]:
    """Decode the next ids of partitions and channels. Raises ProtocolError."""
    return _convert(raw, key, tuple[int, int])


def decode_producer(raw: bytes, key: str) -> tuple[int, dict[int, list[Run]]]:
    """Decode the last number of a producer, and its publishes that are remembered. Raises ProtocolError."""
    last, runs = _convert(raw, key, tuple[int, list[tuple[int, list[tuple[int, int, int]]]]])
    return last, {first: [Run(*run) for run in each] for first, each in runs}


def decode_queue(raw: bytes, key: str, known_options: dict[bytes, QueueOptions]) -> QueueDefinition:
    """Decode a queue. ``known_options``: options decoded before, by their bytes. Nearly all queues have the same, so
    that thousands of queues do not slow the start. Raises ProtocolError and ``ValueError``."""
    # Options are most of a definition. No text holds these bytes: the head of a map after a letter is not UTF-8.
    as_written = next((each for each in islice(known_options, _OPTIONS_TRIED) if _OPTIONS_KEY + each in raw), b"")
    if as_written:
        value = decode_value(raw.replace(_OPTIONS_KEY + as_written, _OPTIONS_KEY + _EMPTY_MAP, 1), key)
    else:
        value = decode_value(_without_big_numbers(raw), key)
    stored = _as_type(value, key, _StoredQueue)
    unknown = _unknown_fields(cast("dict[str, object]", value), stored)
    as_written = as_written or encode_canonical(stored.options)
    options = known_options.get(as_written)
    if options is None:
        options = _stored_options(stored.options)
        if not unknown.options:  # the next queue with these options must see the unknown ones, too
            known_options[as_written] = options
    return QueueDefinition(
        options,
        stored.version >= _VERSION,
        stored.partitions,
        None if stored.routes is None else RouteTable.from_value(stored.routes),
        stored.paused,
        locations_from(stored.places),
        locations_from(stored.growing),
        stored.made_by,
        None if stored.serves is None else Served(*stored.serves),
        [
            ChannelDefinition(name, each.id, Filter(each.filter) if each.filter else None, each.paused, each.exclusive)
            for name, each in stored.channels.items()
        ],
        _from_json(stored.flow, key, FlowDefinition) if stored.flow else None,
        unknown if any(unknown) else None,
    )


def _without_big_numbers(raw: bytes) -> bytes:
    """Replace each option of more than 64 bits, which releases up to 0.10.0 stored with a tag, by the largest count."""
    if _BIG_NUMBER_TAG not in raw:
        return raw
    for name in _OPTIONS:
        before, found, after = raw.partition(encode_canonical(name) + _BIG_NUMBER_TAG)
        # Only a tag can follow a key like this: no text has that byte before the head of a byte string.
        if found and after[:1] and after[0] >> 5 == BYTES:
            end = item_end(after, 0, len(after), Bounds(0, 0), f"the option {name}")
            raw = before + encode_canonical(name) + encode_canonical(COUNT_STORED_MAX) + after[end:]
    return raw


def _stored_options(stored: Mapping[str, bool | int | str | None]) -> QueueOptions:
    """Releases up to 0.10.0 stored a node's default with the type that its program gave it, such as 1e6 for a count."""
    known: dict[str, Any] = {name: value for name, value in stored.items() if name in _OPTIONS}
    for name, value in known.items():
        if value is None:
            if name not in DEFAULTS:
                raise ValueError(f"the option {name} is null: it must have a value")
        elif isinstance(_OPTIONS[name], str) and not isinstance(value, str):
            raise ValueError(f"the option {name} is {value!r}: it must be a text")
        elif isinstance(value, str) and not isinstance(_OPTIONS[name], str):
            known[name] = float(value)
    return QueueOptions(**known)


def _unknown_fields(value: dict[str, object], stored: _StoredQueue) -> UnknownFields:
    channels = cast("dict[str, list[object]]", value["channels"])
    return UnknownFields(
        {name: each for name, each in value.items() if name not in _QUEUE_FIELDS},
        {name: each for name, each in stored.options.items() if name not in _OPTIONS},
        {stored.channels[name].id: each[_CHANNEL_ITEMS:] for name, each in channels.items() if each[_CHANNEL_ITEMS:]},
    )


def queue_value(queue: Queue) -> dict[str, object]:
    """Return the stored form of a queue; the counterpart of `decode_queue`."""
    return {"version": _VERSION, **_queue_value(queue, queue.given)}


def moving_shard_value(queue: Queue) -> dict[str, object]:
    """Return the form in which a shard travels: version 1, which a node of wire level 16 expects."""
    return _queue_value(queue, queue.options)


def _queue_value(queue: Queue, written: QueueOptions) -> dict[str, object]:
    unknown = queue.unknown_fields or _ALL_KNOWN
    options = {
        key: repr(value) if isinstance(value, float) else value for key, value in compact_options(written).items()
    }
    channels = {
        name: [
            channel.id,
            "" if channel.filter is None else channel.filter.text,
            channel.is_paused,
            *((channel.is_exclusive,) if channel.is_exclusive or channel.id in unknown.channels else ()),
            *unknown.channels.get(channel.id, ()),
        ]
        for name, channel in queue.channels.items()
        if not is_ephemeral(name)
    }
    limits = {name: queue.channels[name].pace.limits for name in channels}
    limits = {name: each for name, each in limits.items() if each != NO_CHANNEL_LIMITS}
    flow = FlowDefinition(limits=queue.pace.limits, channels=limits, move=queue.move, moves=queue.moves)
    return {
        **unknown.queue,
        **({} if flow == FlowDefinition() else {"flow": msgspec.json.encode(flow)}),
        "options": {**unknown.options, **options},
        "partitions": list(queue.partition_ids),
        "channels": channels,
        "paused": queue.is_paused,
        # Without them they are those of a new queue.
        **({"routes": queue.routes.to_value()} if queue.is_expanded else {}),
        **_locations("places", queue.locations),
        **_locations("growing", queue.pending_expansion),
        **({"made_by": queue.made_by} if queue.made_by else {}),
        **({} if queue.serves is None else {"serves": list(queue.serves)}),
    }


def _locations(name: str, locations: Mapping[int, ShardLocation]) -> dict[str, object]:
    return {name: [[partition, *location] for partition, location in locations.items()]} if locations else {}


def decode_schedule(raw: bytes, key: str) -> StoredSchedule:
    """Decode a schedule. Raises ProtocolError."""
    return _from_json(raw, key, StoredSchedule)


def _from_json[T](raw: bytes, key: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ProtocolError(f"the definition {key} is malformed: {error}") from None


def _convert[T](raw: bytes, key: str, kind: type[T]) -> T:
    return _as_type(decode_value(raw, key), key, kind)


def _as_type[T](value: object, key: str, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"the definition {key} is malformed: {error}") from None
