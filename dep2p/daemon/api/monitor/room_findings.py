"""The findings about a room of the outbox that is filling up. Pure."""

from collections.abc import Callable
from typing import Final

from dep2p.base.text.quantities import byte_count
from dep2p.control.monitor import Attention
from dep2p.node.delivery.types import FillingRoom
from dep2p.types import PeerId

_NAMES_SHOWN: Final = 3
_DROP: Final = "give the messages up with `dep2p outbox drop --peer {peer}`"
_ROOMS: Final = {
    "outbox": ("The outbox", "When it is full, senders are refused, or an absent subscriber loses messages.", _DROP),
    "shared": (
        "The room for absent subscribers",
        "When it is full, the largest backlog loses its oldest messages.",
        "run `dep2p realm forget {peer}` if it is gone for good",
    ),
    "holder": (
        "The room for other members' messages",
        "When it is full, the largest backlog arrives only while its authors are up.",
        _DROP,
    ),
}
"""For each kind of room: its name, what happens when it is full, and how to be rid of a backlog."""


def room_finding(room: FillingRoom, label_of: Callable[[PeerId], str]) -> Attention:
    """Say whose backlogs fill a room, and what to do."""
    subject, outcome, remedy = _ROOMS[room.kind]
    names = ", ".join(f"{label_of(peer)} ({byte_count(size)})" for peer, size in room.backlogs[:_NAMES_SHOWN])
    more = f" and {len(room.backlogs) - _NAMES_SHOWN:,} more" if len(room.backlogs) > _NAMES_SHOWN else ""
    percent, largest = min(100, round(100 * room.used_bytes / room.room_bytes)), room.backlogs[0][0]
    return Attention(
        kind="delays",
        level="warn",
        text=f"{subject} is {percent}% full, of {byte_count(room.room_bytes)}, with messages for {names}{more}",
        todo=f"{outcome} Start {label_of(largest)} and its programs, or {remedy.format(peer=largest)}. "
        "For more room, free disk space or raise limits.delivery_disk_bytes_max.",
        table="outbox",
    )
