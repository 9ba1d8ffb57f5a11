"""Lets a sender find the message on which its receiver keeps ending. Pure.

A program that embeds its node takes the node's count of deaths with it, so only the sender can tell. But to a sender, a
crash looks like a lost link or a device that falls asleep. So when a message goes out on a third link, the sender asks
the receiver to announce each such message before a program gets it. The announcement names the receiver's *life*, which
changes whenever its node or one of its programs ends. A message that is begun in one life after another kills them.
"""

import math
from collections.abc import Container
from typing import Final, NamedTuple

from msgspec import Struct

ANNOUNCED_MAX: Final = 256
"""The most messages that a receiver announces on one link. It has confirmed all earlier ones of a longer run."""

_LIVES_MIN: Final = 3
_PATIENCE_S: Final = 300.0
_REMEMBERED_S: Final = 900.0
"""How long after its last crash a member is still reported."""


class WatchAsked(Struct, frozen=True, array_like=True):
    """From the sender, after the HELLO: announce the messages up to this number."""

    until: int


class MessageBegun(Struct, frozen=True, array_like=True):
    """From the receiver: a program gets this message next."""

    number: int
    started_us: int
    """When the receiver's node started."""
    deaths: int
    """How often its programs have ended with a message in hand since then."""


class CrashedOn(NamedTuple):
    """A message on which the receiver keeps ending."""

    number: int
    crashes: int


class CrashWatch:
    """What the sender of one lane knows of its receiver's crashes."""

    def __init__(self) -> None:
        self._sent_until = 0, 0
        """The highest number that had been sent when the link before the last ended, and when the last ended."""
        self._begun: list[MessageBegun] = []
        self._suspect: MessageBegun | None = None
        self._lives = 0
        self._first_s = self._last_s = -math.inf

    @property
    def until(self) -> int:
        """The number up to which the unconfirmed messages have been sent on two links."""
        return self._sent_until[0]

    def on_begun(self, begun: MessageBegun) -> None:
        """Note an announcement on the current link."""
        if len(self._begun) < ANNOUNCED_MAX:
            self._begun.append(begun)

    def on_link_end(self, sent_until: int, unsettled: Container[int], now_s: float) -> None:
        """Blame the first announced message that has no result. ``sent_until``: the highest number sent so far."""
        self._sent_until = self._sent_until[1], sent_until
        begun, self._begun = next((each for each in self._begun if each.number in unsettled), None), []
        if begun is None or begun == self._suspect:  # the same life has only lost its link
            return
        if self._suspect is None or begun.number != self._suspect.number:
            self._lives, self._first_s = 0, now_s
        self._suspect, self._lives, self._last_s = begun, self._lives + 1, now_s

    def crashed_on(self, unsettled: Container[int], now_s: float) -> CrashedOn | None:
        """Return the message on which the receiver has kept ending for five minutes, while that is unconfirmed."""
        is_loop = self._lives >= _LIVES_MIN and self._last_s - self._first_s >= _PATIENCE_S
        if self._suspect is None or not is_loop or now_s > self._last_s + _REMEMBERED_S:
            return None
        return CrashedOn(self._suspect.number, self._lives) if self._suspect.number in unsettled else None
