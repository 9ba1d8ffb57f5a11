"""Rates from counts, series of readings, and pages of rows. Pure: time is an argument."""

from collections import deque
from collections.abc import Hashable, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import astuple

from dep2p.config.values import nearest
from dep2p.control.monitor import AnyRow, MonitorColumn, MonitorQuery

_SPAN_MIN_S: Final = 0.9
"""A rate over a shorter time would jump with each batch."""
_SPAN_MAX_S: Final = 60.0
"""A count that was last read this long ago says nothing about the current rate."""


class _Reading(NamedTuple):
    time_s: float
    total: float
    rate: float | None
    round: int


class CountRates:
    """Turns monotonic counts into rates, one for each round of the monitor.

    All readers of a round get the same rate. If each moved the baseline, a burst would show for only one of them.
    """

    def __init__(self, span_max_s: float = _SPAN_MAX_S) -> None:
        self._span_max_s = span_max_s
        self._last: dict[Hashable, _Reading] = {}
        self._round = 0
        self._swept_s = float("-inf")

    def __len__(self) -> int:
        return len(self._last)

    def per_s(self, key: Hashable, count: float, now: float, *, until_now: Hashable = None) -> float | None:
        """Return the rate since the previous round; None for the first reading, and after the counter was reset.

        ``until_now`` is the key under which this count was read before it got its own.
        """
        if key not in self._last and until_now in self._last:
            self._last[key] = self._last[until_now]
        last, rate = self._last.get(key), None
        if last is not None:
            span_s = now - last.time_s
            if span_s < _SPAN_MIN_S or (last.round == self._round and last.rate is not None):
                return last.rate
            if count >= last.total and span_s <= self._span_max_s:
                rate = round((count - last.total) / span_s, 2)
        self._last[key] = _Reading(now, count, rate, self._round)
        return rate

    def begin_round(self, now: float) -> None:
        """Let the next reading of each count give a new rate, and forget the counts of things that are gone."""
        self._round += 1
        if now - self._swept_s >= _SPAN_MAX_S:
            self._swept_s = now
            self._last = {key: last for key, last in self._last.items() if now - last.time_s <= self._span_max_s}


class FigureHistory:
    """The newest readings of some figures."""

    def __init__(self, names: Sequence[str], readings_max: int) -> None:
        self._series = {name: deque[float | None](maxlen=readings_max) for name in names}
        self._times = deque[float | None](maxlen=readings_max)

    def add(self, time_s: float, figures: object, *, without: Sequence[str] = ()) -> None:
        """Add the attributes of ``figures``. None stands for a gap, which the names ``without`` get too."""
        if self._times and time_s < (self._times[-1] or 0.0):  # the clock was set back: a plot needs rising times
            for series in (self._times, *self._series.values()):
                series.clear()
        self._times.append(round(time_s, 1))
        for name, series in self._series.items():
            series.append(None if name in without else getattr(figures, name, None))

    def series(self) -> dict[str, tuple[float | None, ...]]:
        """Return each figure's readings, and their times as ``time_s``."""
        return {"time_s": tuple(self._times), **{name: tuple(each) for name, each in self._series.items()}}


def matching_rows(rows: Sequence[AnyRow], text: str) -> Sequence[AnyRow]:
    """Return the rows whose texts contain each word of ``text``."""
    words = dict.fromkeys(text.casefold().split())  # a repeated word would be searched again in every row
    if not words:
        return rows
    found: list[AnyRow] = []
    for row in rows:
        texts = " ".join([value for value in astuple(row)[1:] if type(value) is str]).casefold()
        if all(map(texts.__contains__, words)):
            found.append(row)
    return found


def sorted_rows(rows: Sequence[AnyRow], sort: str, columns: Sequence[MonitorColumn]) -> Sequence[AnyRow]:
    """Sort by a column; unknown values come last either way. Raises ``ValueError`` for a field that is no column."""
    if not sort:
        return rows
    field, fields = sort.removeprefix("-"), [column.field for column in columns]
    if field not in fields:
        raise ValueError(f"there is no column {field[:80]!r}; {nearest(field, fields)}")
    value = attrgetter("peer_name", "peer") if field == "peer" else attrgetter(field)
    known = sorted([row for row in rows if value(row) is not None], key=value, reverse=sort.startswith("-"))
    return known if len(known) == len(rows) else known + [row for row in rows if value(row) is None]


def page_start(query: MonitorQuery, count: int) -> int:
    """Return the offset of the page: the last page when the table has become too short for the one asked for."""
    return query.offset if query.offset < count else max(0, count - 1) // query.limit * query.limit


def fields_text(fields: Mapping[str, object], *without: str) -> str:
    """Return ``name=value`` for each field, at most 500 characters."""
    return "  ".join(f"{name}={value}" for name, value in fields.items() if name not in without)[:500]
