"""Sorts the calls of a crowded link by what they may wait for. A link with room never asks."""

from typing import Final

from msgspec import Struct, msgpack

from dep2p.protocols.control_link.backlog import CallGroup

_ACKNOWLEDGEMENTS: Final = frozenset(
    {
        "reply",
        "finish",
        "confirm",
        "POST answers",
        "POST notifies/*",
        "POST queue-consumers/*/keepalive",
        "POST queue-consumers/*/results",
        "POST queues/*/channels/*/ack",
        "POST queues/*/channels/*/invisible",
        "POST sessions/*/responses",
        "POST topic-readers/*",
    }
)
_ORDERED_BY_PEER: Final = frozenset({"notify", "send"})


class _Addressing(Struct):
    """The fields of any operation that say where it goes. The daemon checks their types."""

    op: str
    method: str = ""
    target: str = ""
    realm: object = None
    peer: object = None
    name: object = None
    topic: object = None
    queue: object = None
    consumer: object = None
    id: object = None


_DECODE: Final = msgpack.Decoder(_Addressing).decode


def group_of(payload: bytes) -> CallGroup:
    """Return the group of an encoded operation."""
    call = _DECODE(payload)
    if call.target:
        parts = call.target.partition("?")[0].split("/")[2:]  # fixed words and names alternate
        template = "/".join("*" if index % 2 else part for index, part in enumerate(parts))
        kind, destination = f"{call.method} {template}", call.target
    else:
        name = None if call.op in _ORDERED_BY_PEER else call.name or call.topic or call.queue or call.consumer
        name = str(call.id).rpartition(":")[0] if call.op == "receipt" else name
        kind, destination = call.op, f"{call.realm} {call.peer} {name}"
    return CallGroup(kind, destination, kind in _ACKNOWLEDGEMENTS)
