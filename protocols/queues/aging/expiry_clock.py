"""The time by which a capture's history expires. Pure.

A node cannot tell a clock that is ten days ahead from ten days without power, and no other copy brings back what it
has removed. So the time that a *leap* skips ages nothing until a member confirms it, or a grace period has run.

Invariant: `now_us` goes back only to undo a leap. So what is stored while the machine's clock is behind does not look
old when that clock is corrected.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

_DAY_US: Final = 86_400_000_000
_TOLERANCE_US: Final = 300_000_000
_LIFETIME_PARTS: Final = 64
"""A step is a leap if it exceeds both the tolerance and one such part of the messages' lifetime."""
_IMPLAUSIBLE_US: Final = 30 * _DAY_US
"""Such a leap waits for a whole lifetime. A smaller one waits for at most a day."""
_LEAPS_MAX: Final = 64


def _step_us(lifetime_us: int) -> int:
    return max(_TOLERANCE_US, lifetime_us // _LIFETIME_PARTS)


class _Leap(Struct, array_like=True):
    from_us: int
    to_us: int
    waited_us: int = 0
    """For how long the node has run since."""

    def left_us(self, lifetime_us: int) -> int:
        is_plausible = self.to_us - self.from_us < _IMPLAUSIBLE_US
        return (min(lifetime_us, _DAY_US) if is_plausible else lifetime_us) - self.waited_us


class ExpiryClock(Struct, array_like=True):
    """The clock of one capture, as it is stored. Times are Unix microseconds."""

    now_us: int
    wall_us: int
    """The machine's time at the last `advance`."""
    stored_us: int = 0
    leaps: list[_Leap] = []
    is_agreed: bool = False
    """Whether the members that were last connected in this run have shown that this clock is not behind."""

    def begin_run(self, lifetime_us: int) -> int | None:
        """Return a time by which the run that stored this clock had ended; None if its clock may have been behind.

        That run would have stored the clock again half a step later.
        """
        was_agreed, self.is_agreed = self.is_agreed, False
        return self.stored_us + _step_us(lifetime_us) // 2 if was_agreed else None

    def advance(self, wall_us: int, lifetime_us: int) -> bool:
        """Follow the machine's clock, about once a second. Return whether it is time to store the result."""
        step_us = _step_us(lifetime_us)
        passed_us = wall_us - self.wall_us
        if abs(passed_us) > step_us:
            passed_us = 0
        self.wall_us = wall_us
        self.now_us += passed_us
        before = list(self.leaps)
        for leap in self.leaps:
            leap.waited_us += passed_us
        while self.leaps and wall_us < self.leaps[-1].to_us - step_us:
            undone = self.leaps.pop()
            self.now_us -= undone.to_us - undone.from_us
        if wall_us - self.now_us > step_us:
            from_us = self.leaps.pop().from_us if len(self.leaps) == _LEAPS_MAX else self.now_us
            self.leaps.append(_Leap(from_us, wall_us))
        self.now_us = max(self.now_us, wall_us)
        self.leaps = [leap for leap in self.leaps if leap.left_us(lifetime_us) > 0]
        is_due = self.leaps != before or abs(self.now_us - self.stored_us) >= step_us // 2
        if is_due:
            self.stored_us = self.now_us
        return is_due

    def confirm(self, members_us: Sequence[int]) -> bool:
        """Take a time that each member's clock has reached, and count what most agree on. Return whether it is news."""
        credible = sorted([each for each in members_us if each <= self.wall_us + _TOLERANCE_US], reverse=True)
        was_agreed, is_agreed = self.is_agreed, 2 * len(credible) > len(members_us)
        if members_us:
            self.is_agreed = is_agreed
        if not is_agreed:
            return self.is_agreed != was_agreed
        reached_us, before = credible[len(members_us) // 2], self.leaps
        self.leaps = [leap for leap in before if leap.to_us > reached_us + _TOLERANCE_US]
        if self.leaps and self.leaps[0].from_us + _TOLERANCE_US < reached_us:
            self.leaps[0] = structs.replace(self.leaps[0], from_us=reached_us)
        return self.leaps != before or not was_agreed

    def without_leaps(self, time_us: int) -> int:
        """Return the time that lies as far back as another, if the leaps do not count."""
        for leap in reversed(self.leaps):
            if time_us < leap.to_us:
                time_us -= leap.to_us - leap.from_us
        return time_us

    def wait_us(self, lifetime_us: int) -> int:
        """Return how long the node must run until all leaps count."""
        return max((leap.left_us(lifetime_us) for leap in self.leaps), default=0)
