"""The query about requests that wait for a service's handlers, and the moves that follow (docs/spec/messaging.md §7).
Pure."""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dep2p.errors import ProtocolError
from dep2p.types import PeerId

WAITING_NAME: Final = "$dep2p/waiting"
_BYTES_MAX: Final = 4_096

_Count = Annotated[int, Meta(ge=0, le=2**32)]


class WaitingQuery(Struct, frozen=True):
    """A caller's question about its own requests with one value of the header MOVABLE."""

    name: str
    movable: _Count
    give_back: _Count = 0
    """How many of those that wait the member should refuse, the oldest first."""


class WaitingReport(Struct, frozen=True):
    """A member's answer."""

    running: _Count = 0
    waiting: _Count = 0
    free: _Count = 0
    """Further requests of the caller that would start at once."""


def decode_waiting[Message: (WaitingQuery, WaitingReport)](data: bytes, kind: type[Message]) -> Message:
    """Decode a query or a report. Raises :class:`ProtocolError`."""
    if len(data) > _BYTES_MAX:
        raise ProtocolError(f"a message of {WAITING_NAME} has {len(data)} bytes: at most {_BYTES_MAX} are read")
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a message of {WAITING_NAME} is malformed: {error}") from None


def plan_moves(waiting: Mapping[PeerId, int], free: Mapping[PeerId, int]) -> dict[PeerId, list[PeerId]]:
    """Return the members that should give requests back, each with one target for each of them.

    The longest line gives first, and the member with most free handlers takes first.

    >>> plan_moves({"a": 3, "b": 1}, {"c": 1, "d": 1})
    {'a': ['c', 'd']}
    """
    lines, room = dict(waiting), dict(free)
    moves: dict[PeerId, list[PeerId]] = {}
    for _ in range(min(sum(lines.values()), sum(room.values()))):
        source, target = max(lines, key=lines.__getitem__), max(room, key=room.__getitem__)
        lines[source] -= 1
        room[target] -= 1
        moves.setdefault(source, []).append(target)
    return moves
