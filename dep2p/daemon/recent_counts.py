"""Remembers by how much counters have risen in each of the last minutes. Pure: time is an argument."""

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

WINDOW_MINUTES: Final = 10
"""Twice the usual interval of a monitoring system, so that a burst between two checks is seen."""


class CountKey(NamedTuple):
    """A counter."""

    name: str
    queue: str = ""
    """Empty for a counter of the whole node."""


class Rise(NamedTuple):
    """What a counter has gained within the window."""

    amount: int
    minutes: frozenset[int]
    """The numbers of the minutes in which it rose."""
    quiet_s: float = 0.0
    """For how long it had not risen at the last reading."""


class RecentCounts:
    """The rises of monotonic counters that begin at zero."""

    def __init__(self) -> None:
        self._last: Mapping[CountKey, int] = {}
        self._minutes: dict[int, Counter[CountKey]] = {}
        self._rose_at_s: dict[CountKey, float] = {}
        self._read_at_s = 0.0

    def add(self, counts: Mapping[CountKey, int], now: float) -> None:
        """Take a reading. A count that has fallen, as when a realm was left, has not risen."""
        minute = int(now // 60)
        self._minutes = {each: rises for each, rises in self._minutes.items() if minute - each <= WINDOW_MINUTES}
        for key, count in counts.items():
            if (amount := count - self._last.get(key, 0)) > 0:
                self._minutes.setdefault(minute, Counter())[key] += amount
                self._rose_at_s[key] = now
        self._rose_at_s = {key: self._rose_at_s[key] for rises in self._minutes.values() for key in rises}
        self._last, self._read_at_s = counts, now

    def rises(self) -> dict[CountKey, Rise]:
        """Return the counters that rose in the window that ends with the last reading."""
        total = sum(self._minutes.values(), Counter[CountKey]())
        return {
            key: Rise(
                amount,
                frozenset(minute for minute, rises in self._minutes.items() if key in rises),
                self._read_at_s - self._rose_at_s[key],
            )
            for key, amount in total.items()
        }
