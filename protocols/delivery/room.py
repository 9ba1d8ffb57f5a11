"""The rule for every room of the log: when one is full, the largest backlog of an absent reader gives way. Pure.

The rooms are the outbox, and two parts of it: the shared copies for absent subscribers, and a holder's parcels.
"""

import math
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct

WARN_FROM: Final = 1 / 2
FULL_FROM: Final = 7 / 8
"""From this fill level on, a room is full. The rest is for readers that are present, or have a small backlog."""
SMALL_SHARE: Final = 1 / 16
"""A backlog below this part of a room is not what has filled it."""
PART_OF_OUTBOX: Final = 1 / 4
"""The size of the shared copies' room, of a holder's room, and of the room for optional data."""


class ReaderBacklog[R](Struct, frozen=True):
    """What waits for one reader."""

    reader: R
    size_bytes: int
    oldest_s: float
    """When its oldest message was accepted."""
    may_give_way: bool


def in_order_of_giving_way[R](backlogs: Iterable[ReaderBacklog[R]]) -> Iterator[tuple[R, float]]:
    """Yield the readers that may give way, largest first, each with the time before which its messages may go.

    The caller takes the next only if the last had nothing to give. A larger backlog that stays displaces only messages
    that are older than its own. So a reader that keeps returning loses nothing to one that is gone, and a reader that
    is gone does not stop the messages that must be kept.

    >>> sends, sleeper = ReaderBacklog("sends", 900, 10.0, False), ReaderBacklog("sleeper", 50, 70.0, True)
    >>> list(in_order_of_giving_way([sleeper, sends, ReaderBacklog("gone", 950, 20.0, True)]))
    [('gone', inf)]
    """
    before_s = math.inf
    for each in sorted(backlogs, key=lambda each: (-each.size_bytes, each.may_give_way)):
        if each.may_give_way and each.oldest_s < before_s:
            yield each.reader, before_s
        before_s = min(before_s, each.oldest_s)
