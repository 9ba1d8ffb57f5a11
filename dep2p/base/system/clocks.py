"""Clocks that go on while the machine sleeps."""

import sys
import time as system

from dep2p.base.seams import time


def boot_s() -> float:
    """Read a monotonic clock that goes on while the process is stopped and while the machine sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(system.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return time.clock_gettime(system.CLOCK_MONOTONIC_RAW)
    return time.monotonic()


def asleep_s() -> float:
    """Return the seconds that this machine has slept since its start: ``time.monotonic`` stands still meanwhile."""
    return boot_s() - time.monotonic()
