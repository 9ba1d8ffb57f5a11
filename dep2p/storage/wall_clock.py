"""The Unix time that goes into stores."""

from typing import Final

from dep2p.base.seams import time
from dep2p.base.system.clocks import boot_s
from dep2p.protocols.timing.steady_clock import SteadyClock

_LOOK_S: Final = 0.001
"""The interval for checking the machine's clock."""


class WallClock:
    """The machine's clock without its short glitches: see `SteadyClock`."""

    def __init__(self) -> None:
        self._steady = SteadyClock()
        self._looked_s = float("-inf")
        self._offset_s = 0.0

    @property
    def stepped_s(self) -> float:
        """See `SteadyClock.stepped_s`."""
        return self._steady.stepped_s

    def unix_us(self, now_s: float) -> int:
        """Return Unix microseconds. ``now_s``: trio's time."""
        if not 0.0 <= now_s - self._looked_s < _LOOK_S:
            self._looked_s = now_s
            self._offset_s = self._steady.offset_s(now_s, time.time(), boot_s())
        return int((self._offset_s + now_s) * 1e6)
