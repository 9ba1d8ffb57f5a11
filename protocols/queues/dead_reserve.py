"""The dead letters that a channel keeps beyond ``dead_items_max``, while nobody has chosen that option. Pure.

Stores count dead letters, but not their bytes. So a note raises the channel's limit by one for each further dead letter
and adds up their sizes. Once those fill the reserve, the limit stays, and the oldest dead letters go.
"""

import struct
from typing import Final, NamedTuple, Protocol

from dep2p.protocols.queues.options import OptionsInForce, QueueOptions

_BYTES_MAX: Final = 1 << 30
_ROW_BYTES: Final = 256
"""About what a store needs for a dead letter besides its body."""
_STORED: Final = struct.Struct(">QQ")


class QueueWithReserve(Protocol):
    """A queue, as far as the reserves of its channels concern it."""

    given: QueueOptions
    options: OptionsInForce
    notes: dict[str, bytes]

    def set_note(self, name: str, raw: bytes | None) -> None: ...


class DeadReserve(NamedTuple):
    """The part of its reserve that a channel has taken."""

    items: int = 0
    size_bytes: int = 0


def reserve_bytes_max(queue: QueueWithReserve) -> int:
    """Return the size of each channel's reserve."""
    return min(queue.options.bytes_max, _BYTES_MAX)


def reserve_of(queue: QueueWithReserve, channel: str) -> DeadReserve:
    """Return what a channel has taken."""
    raw = queue.notes.get(_note(channel), b"")
    return DeadReserve(*_STORED.unpack(raw)) if len(raw) == _STORED.size else DeadReserve()


def take_reserve(queue: QueueWithReserve, channel: str, dead_items: int, size_bytes: int) -> None:
    """Make room for a channel's new dead letter if it needs any. ``dead_items`` includes it."""
    over, taken = dead_items - queue.options.dead_items_max, reserve_of(queue, channel)
    if over <= 0:
        forget_reserve(queue, channel)
    elif over > taken.items and queue.given.dead_items_max is None:
        if (total := taken.size_bytes + size_bytes + _ROW_BYTES) <= reserve_bytes_max(queue):
            queue.set_note(_note(channel), _STORED.pack(over, total))


def forget_reserve(queue: QueueWithReserve, channel: str) -> None:
    """Give a channel its whole reserve back."""
    if _note(channel) in queue.notes:
        queue.set_note(_note(channel), None)


def surplus_dead(queue: QueueWithReserve, channel: str, dead_items: int) -> int:
    """Return how many of a channel's oldest dead letters have to go."""
    is_strict = queue.given.dead_items_max is not None
    return max(0, dead_items - queue.options.dead_items_max - (0 if is_strict else reserve_of(queue, channel).items))


def _note(channel: str) -> str:
    """The name stands for the channel, since its id changes when its shard moves."""
    return f"dead-reserve-{channel}"
