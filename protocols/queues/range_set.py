"""A set of message numbers, kept as ranges: numbers that are done out of order take little memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator


class Ranges:
    """Numbers, as inclusive ranges in rising order that do not touch."""

    __slots__ = ("_highs", "_lows", "items")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        """``ranges``: in rising order, not touching."""
        self._lows: list[int] = []
        self._highs: list[int] = []
        self.items: int = 0
        """The number of numbers."""
        for low, high in ranges:
            self._lows.append(low)
            self._highs.append(high)
            self.items += high - low + 1

    def __contains__(self, number: int) -> bool:
        at = bisect_right(self._lows, number)
        return bool(at) and number <= self._highs[at - 1]

    def __bool__(self) -> bool:
        return bool(self._lows)

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._lows, self._highs, strict=True)

    @property
    def last(self) -> int:
        """The highest number; 0 when there is none."""
        return self._highs[-1] if self._highs else 0

    def add(self, number: int) -> bool:
        """Add a number; return False when it was there."""
        lows, highs = self._lows, self._highs
        at = bisect_right(lows, number)
        if at and number <= highs[at - 1]:
            return False
        self.items += 1
        joins_before = bool(at) and highs[at - 1] == number - 1
        joins_after = at < len(lows) and lows[at] == number + 1
        if joins_before and joins_after:
            highs[at - 1] = highs[at]
            del lows[at], highs[at]
        elif joins_before:
            highs[at - 1] = number
        elif joins_after:
            lows[at] = number
        else:
            lows.insert(at, number)
            highs.insert(at, number)
        return True

    def add_range(self, low: int, high: int) -> None:
        """Add the numbers from ``low`` to ``high``; some may be there."""
        lows, highs = self._lows, self._highs
        if highs and highs[-1] == low - 1:  # ranges mostly grow at the end, and shrink at the start
            self.items += high - highs[-1]
            highs[-1] = high
            return
        start, end = bisect_left(highs, low - 1), bisect_right(lows, high + 1)
        if start < end:
            low, high = min(low, lows[start]), max(high, highs[end - 1])
        self._replace(start, end, [(low, high)])

    def remove_range(self, low: int, high: int) -> None:
        """Remove the numbers from ``low`` to ``high``; some may be absent."""
        if self._lows and low <= self._lows[0] <= high < self._highs[0]:
            self.items -= high + 1 - self._lows[0]
            self._lows[0] = high + 1
            return
        start, end = bisect_left(self._highs, low), bisect_right(self._lows, high)
        if start < end:
            ends = (self._lows[start], low - 1), (high + 1, self._highs[end - 1])
            self._replace(start, end, [each for each in ends if each[0] <= each[1]])

    def _replace(self, start: int, end: int, ranges: list[tuple[int, int]]) -> None:
        lows, highs = self._lows, self._highs
        self.items += sum([high - low + 1 for low, high in ranges])
        self.items -= sum(highs[start:end]) - sum(lows[start:end]) + end - start
        lows[start:end] = [low for low, _high in ranges]
        highs[start:end] = [high for _low, high in ranges]

    def around(self, number: int) -> tuple[int, int] | None:
        """Return the range that holds a number."""
        at = bisect_right(self._lows, number) - 1
        return (self._lows[at], self._highs[at]) if at >= 0 and number <= self._highs[at] else None

    def first_from(self, number: int) -> tuple[int, int] | None:
        """Return the first range of the numbers from ``number`` on."""
        at = bisect_left(self._highs, number)
        return (max(number, self._lows[at]), self._highs[at]) if at < len(self._highs) else None

    def last_below(self, number: int) -> int:
        """Return the highest number below ``number``; 0 when there is none."""
        at = bisect_left(self._lows, number)
        return min(number - 1, self._highs[at - 1]) if at else 0

    def inside(self, low: int, high: int) -> list[tuple[int, int]]:
        """Return the parts of a range that are in the set."""
        lows, highs = self._lows, self._highs
        if not lows or low > high or low > highs[-1]:
            return []
        places = range(bisect_left(highs, low), bisect_right(lows, high))
        return [(max(low, lows[at]), min(high, highs[at])) for at in places]

    def outside(self, low: int, high: int) -> list[tuple[int, int]]:
        """Return the parts of a range that are not in the set."""
        found: list[tuple[int, int]] = []
        for first, last in self.inside(low, high):
            if low < first:
                found.append((low, first - 1))
            low = last + 1
        if low <= high:
            found.append((low, high))
        return found

    def take_after(self, number: int) -> int:
        """Remove the run of numbers that follows on ``number`` without a gap; return its last one, or ``number``."""
        if not self._lows or self._lows[0] != number + 1:
            return number
        self.items -= self._highs[0] - number
        del self._lows[0]
        return self._highs.pop(0)

    def drop_up_to(self, number: int) -> None:
        """Forget everything up to a number."""
        if self._lows:
            self.remove_range(0, number)

    def clear(self) -> None:
        """Forget everything."""
        self._lows.clear()
        self._highs.clear()
        self.items = 0

    def __len__(self) -> int:
        """Return the number of ranges."""
        return len(self._lows)


def as_ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Return rising numbers as inclusive ranges that do not touch."""
    found: list[tuple[int, int]] = []
    low = high = 0
    for number in numbers:
        if found and number <= high + 1:
            if number > high:
                high = number
                found[-1] = (low, high)
        else:
            low = high = number
            found.append((low, high))
    return found


def joined(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Join inclusive ranges, in rising order of their lows, that touch or overlap."""
    found: list[tuple[int, int]] = []
    for low, high in ranges:
        if found and low <= found[-1][1] + 1:
            if high > found[-1][1]:
                found[-1] = (found[-1][0], high)
        else:
            found.append((low, high))
    return found
