"""The machine's clocks, under the names that the standard ``time`` module gives them."""

import time as system
from collections.abc import Callable
from time import gmtime as gmtime
from time import strftime as strftime
from typing import Protocol, cast


class ClockSource(Protocol):
    """The part of the standard ``time`` module that a simulation replaces."""

    def time(self) -> float: ...
    def time_ns(self) -> int: ...
    def monotonic(self) -> float: ...
    def perf_counter(self) -> float: ...
    def thread_time(self) -> float: ...
    def process_time(self) -> float: ...
    def clock_gettime(self, clock: int, /) -> float: ...


_source = cast("ClockSource", system)
monotonic: Callable[[], float] = system.monotonic
"""Hot paths read it, so it has no wrapper. Write ``time.monotonic()``: a stored reference would miss `replace`."""


def replace(source: ClockSource) -> ClockSource:
    """Read all clocks from ``source``, and return the previous source."""
    global _source, monotonic
    previous, _source, monotonic = _source, source, source.monotonic
    return previous


def time() -> float:
    """Return the Unix time in seconds."""
    return _source.time()


def time_ns() -> int:
    """Return the Unix time in nanoseconds."""
    return _source.time_ns()


def perf_counter() -> float:
    """Read the most precise monotonic clock, in seconds."""
    return _source.perf_counter()


def thread_time() -> float:
    """Return the CPU seconds of this thread."""
    return _source.thread_time()


def process_time() -> float:
    """Return the CPU seconds of this process."""
    return _source.process_time()


def clock_gettime(clock: int) -> float:
    """Read a POSIX clock, in seconds."""
    return _source.clock_gettime(clock)
