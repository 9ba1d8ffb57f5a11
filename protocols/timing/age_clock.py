"""The clock by which stored messages age, across restarts and whatever is done to the machine's clock. Pure.

Invariant: its time never goes back, and while the node runs it advances only as time passes. That holds because the
machine's clock is consulted for one thing alone: how long the node was off. On a machine whose clock has always been
right, it equals Unix time.
"""

from typing import Final

from msgspec import Struct

from dep2p.protocols.timing.steady_clock import EARLIEST_S

_STEP_S: Final = 2.0
"""A smaller difference between two clocks is drift or delay."""
_DOWNTIMES_MAX: Final = 64


class LateDowntime(Struct, array_like=True, frozen=True):
    """A time switched off that became known only after the start, and so is not in the clock's time."""

    ended_s: float
    length_s: float


class AgeClockState(Struct, omit_defaults=True):
    """What one run leaves for the next. An offset is this clock's time minus that of another."""

    time_s: float
    machine_offset_s: float = 0.0
    right_offset_s: float | None = None
    """Set while the machine's clock is known to be behind: the offset that it will have once it is right again."""
    unmeasured_at_s: float | None = None
    """When the node started with that clock, so that it could not tell how long it had been off."""
    downtimes: list[LateDowntime] = []


class AgeClock:
    """``running_s`` is a monotonic time that includes sleep, and ``unix_s`` is the machine's clock."""

    def __init__(self, stored: AgeClockState | None, running_s: float, unix_s: float) -> None:
        self.state: AgeClockState = stored or AgeClockState(unix_s)
        self.downtime_s: float = self._measure_downtime_s(unix_s)
        """The time between the stored state and this start."""
        self.state.time_s += self.downtime_s
        self.state.machine_offset_s = self.state.time_s - unix_s
        self._base_s = self.state.time_s - running_s

    def _measure_downtime_s(self, unix_s: float) -> float:
        state = self.state
        if state.right_offset_s is not None:
            off_s = unix_s + state.right_offset_s - state.time_s
            if off_s >= -_STEP_S:  # the machine's clock is right again
                state.right_offset_s = state.unmeasured_at_s = None
                return max(0.0, off_s)
        stopped_at_s = state.time_s - state.machine_offset_s
        if stopped_at_s < EARLIEST_S <= unix_s:  # it was set for the first time
            return 0.0
        if unix_s < stopped_at_s - _STEP_S:
            state.unmeasured_at_s = state.time_s
            if state.right_offset_s is None:
                state.right_offset_s = state.machine_offset_s
        return max(0.0, unix_s - stopped_at_s)

    def time_s(self, running_s: float) -> float:
        """Return the stamp of a message that is accepted at that time."""
        return self._base_s + running_s

    def age_s(self, stamp_s: float, running_s: float) -> float:
        """Return the age of a stored message."""
        now_s = self.time_s(running_s)
        if stamp_s < EARLIEST_S <= now_s:  # releases up to 0.5.0 stamped with the machine's clock, even an unset one
            return 0.0
        off_s = sum(each.length_s for each in self.state.downtimes if stamp_s <= each.ended_s)
        return max(0.0, now_s - stamp_s) + off_s

    def is_stepped(self, running_s: float, unix_s: float) -> bool:
        """Whether the machine's clock was set since the last `observe`."""
        return abs(self.time_s(running_s) - unix_s - self.state.machine_offset_s) > _STEP_S

    def observe(self, running_s: float, unix_s: float, members_unix_s: float | None) -> float:
        """Bring `state` up to date. Returns by how much the messages of earlier runs have turned out to be older."""
        state, was_set = self.state, self.is_stepped(running_s, unix_s)
        state.time_s = max(state.time_s, self.time_s(running_s))
        state.machine_offset_s = state.time_s - unix_s
        right_s = unix_s if was_set else members_unix_s
        if state.right_offset_s is None or right_s is None:
            return 0.0
        off_s = 0.0
        if state.unmeasured_at_s is not None:
            off_s = max(0.0, right_s + state.right_offset_s - state.time_s)
            state.downtimes = [*state.downtimes, LateDowntime(state.unmeasured_at_s, off_s)][-_DOWNTIMES_MAX:]
            state.unmeasured_at_s = None
        is_still_behind = right_s - unix_s > _STEP_S
        state.right_offset_s = state.time_s - right_s if is_still_behind else None
        return off_s
