"""The sizes of a partition's bodies, so that its bounds follow messages that leave in any order. Pure."""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final, NamedTuple

from dep2p.protocols.queues.records import PartitionRecord

_SLACK_ITEMS: Final = 4_096
"""How many sizes of removed messages may remain: dropping them one by one costs more than keeping them."""
_SPARSE: Final = 16
"""An entry of a dict takes about the memory of this many entries of an array."""
_COARSE_ITEMS: Final = 65_536
_HIGH: Final = attrgetter("high")


class _Stretch(NamedTuple):
    """Messages with numbers in a row, which each count with their mean size."""

    low: int
    high: int
    size: int

    def before(self, seq: int) -> int:
        count = self.high + 1 - self.low
        return self.size * min(max(0, seq - self.low), count) // count


class BodySizes:
    """Exact for messages of this run. Of earlier ones the store knows only the sum: each counts with their mean."""

    __slots__ = ("_coarse", "_earlier_bytes", "_earlier_items", "_recent", "_recent_from", "_scattered", "earlier_to")

    def __init__(self, record: PartitionRecord) -> None:
        self.earlier_to: int = record.last_seq
        """The last number of earlier runs."""
        self._earlier_items = max(1, record.messages)
        self._earlier_bytes = record.bytes
        self._recent = array("H")
        self._recent_from = record.last_seq + 1
        self._scattered: dict[int, int] = {}
        """Sizes of the few messages that stayed while those around them left."""
        self._coarse: list[_Stretch] = []

    def extend(self, sizes: list[int]) -> None:
        """Add the sizes of the next numbers. Each takes two bytes until a body needs more."""
        try:
            self._recent.fromlist(sizes)
        except OverflowError:
            self._recent = array("Q", self._recent) + array("Q", sizes)

    def total(self, low: int, high: int) -> int:
        """Return the bytes of a range without gaps."""
        size, start = 0, self._recent_from
        if low <= self.earlier_to:
            last, of, items = min(high, self.earlier_to), self._earlier_bytes, self._earlier_items
            size = last * of // items - (low - 1) * of // items  # so the parts of a range add up to the whole
            low = last + 1
        if low < start:
            size += sum(map(self._scattered.__getitem__, self._scattered_in(low, high)))
            first, last = (bisect_left(self._coarse, seq, key=_HIGH) for seq in (low, high))
            size += sum([each.before(high + 1) - each.before(low) for each in self._coarse[first : last + 1]])
        if high >= start:
            size += sum(self._recent[max(0, low - start) : high + 1 - start])
        return size

    def forget(self, low: int, high: int) -> None:
        """Forget a range without gaps that has left the log."""
        for seq in self._scattered_in(low, high) if self._scattered else ():
            del self._scattered[seq]

    def _scattered_in(self, low: int, high: int) -> list[int]:
        if high - low < len(self._scattered):
            return [seq for seq in range(low, high + 1) if seq in self._scattered]
        return [seq for seq in self._scattered if low <= seq <= high]

    @property
    def oldest_of_many(self) -> range:
        """The numbers that `coarsen` would cover; none while there are few exact sizes."""
        count = _COARSE_ITEMS if len(self._recent) >= 2 * _COARSE_ITEMS else 0
        return range(self._recent_from, self._recent_from + count)

    def coarsen(self, parts: Iterable[tuple[int, int]], trimmed: int) -> None:
        """Keep only the total of each stored part of `oldest_of_many`."""
        del self._coarse[: bisect_left(self._coarse, trimmed, key=_HIGH)]
        self._coarse += [_Stretch(low, high, self.total(low, high)) for low, high in parts]
        del self._recent[:_COARSE_ITEMS]
        self._recent_from += _COARSE_ITEMS

    def skip_to(self, seq: int, stored: Callable[[int, int], Iterable[tuple[int, int]]]) -> None:
        """Let the next size be that of the number ``seq``. ``stored`` as for `shrink`."""
        self._scatter(len(self._recent), stored)
        del self._recent[:]
        self._recent_from = seq

    def _scatter(self, count: int, stored: Callable[[int, int], Iterable[tuple[int, int]]]) -> None:
        start = self._recent_from
        for low, high in stored(start, start + count - 1) if count else ():
            self._scattered.update(enumerate(self._recent[low - start : high + 1 - start], low))

    def shrink(self, trimmed: int, items: int, stored: Callable[[int, int], Iterable[tuple[int, int]]]) -> None:
        """Keep the memory in proportion to the ``items`` of the log. ``stored`` gives the parts of a range that have
        messages."""
        recent, start = self._recent, self._recent_from
        count = trimmed + 1 - start
        if count <= _SLACK_ITEMS + len(recent) // 8:
            count = len(recent)
            if count <= 2 * _SLACK_ITEMS + _SPARSE * items:
                return
            self._scatter(count, stored)
        del recent[:count]
        self._recent_from += count
