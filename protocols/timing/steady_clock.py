"""Unix time for stores: it follows a step of the machine's clock only when the step has lasted. Pure."""

from typing import Final

EARLIEST_S: Final = 1_735_689_600
"""The start of 2025. A clock that shows an earlier time was never set."""
SETTLE_S: Final = 60.0
"""Seconds for which a step must last before it is followed."""
_STEP_S: Final = 2.0
"""A smaller change is no step: it is followed at once if it goes forward, and ignored otherwise."""


class SteadyClock:
    """The distance of Unix time from a monotonic clock."""

    def __init__(self) -> None:
        self._offset_s = float("-inf")
        self._booted_s: float | None = None
        """The time of the boot by the clock that is trusted. Setting the clock moves it; sleep does not."""
        self._step: tuple[float, float] | None = None
        """The time of the boot by a clock that is not trusted yet, and since when it says so."""
        self.stepped_s: float = 0.0
        """The sum of the steps that it has followed."""

    def offset_s(self, now_s: float, unix_s: float, uptime_s: float) -> float:
        """Return what to add to the monotonic ``now_s``. ``uptime_s`` includes the time that the machine has slept."""
        offset_s, booted_s = unix_s - now_s, unix_s - uptime_s
        if self._booted_s is None or min(abs(booted_s - self._booted_s), abs(offset_s - self._offset_s)) <= _STEP_S:
            offset_s = max(offset_s, self._offset_s)
        else:
            if self._step is None or abs(booted_s - self._step[0]) > _STEP_S:
                self._step = booted_s, now_s
            if now_s - self._step[1] < SETTLE_S:
                return self._offset_s
            self.stepped_s += booted_s - self._booted_s
        self._offset_s, self._booted_s, self._step = offset_s, booted_s, None
        return offset_s
