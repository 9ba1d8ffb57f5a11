"""Splits keys that have too many events for one reducer: a busy link, order key or session, and a replayed message.

A series is a link, an order key or a session. The survey samples its events, and their positions cut it into ranges, as
in Spark's own range partitioning. Each range goes to a reducer of its own.
"""

from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.spark_analytics.kernels.partials import mixed, numbers, ranges_of, shuffled, with_columns

RANGE_EVENTS = 1 << 17
"""Events in a range, on average. One range in nine million has sixteen times as many."""
REPEATS_MAX = 16
"""Duplicates of one message from one peer in one file that a reducer gets. The table ``copies`` counts all."""
OPEN_END = 1 << 62
Cuts = Mapping[int, np.ndarray]
"""By series, the ascending positions at which its ranges end."""


def is_cut(events: pa.Table) -> np.ndarray:
    """Mark the events whose positions end ranges."""
    return mixed(numbers(events, "t"), numbers(events, "seq")) % RANGE_EVENTS == 0


def time_order(rows: pa.Table, series: np.ndarray) -> np.ndarray:
    """Return the rows by series, then in the order in which they happened."""
    return np.lexsort((*(numbers(rows, name) for name in ("position", "seq", "t")), series))


def by_position(rows: pa.Table, cuts: Cuts) -> pa.Table:
    """Shuffle events by ``range_id``, so that a reducer finds exactly which of them came after a higher position.

    A range also gets a few events of other ranges, whose ``is_own`` is false: the first two above it, of which one may
    be an outlier, and the extremes of the series, which tell an outlier.
    """
    found = [_in_range(_uncut(rows, cuts), 0)]
    for series, ends in _cut_series(rows, cuts):
        position = numbers(series, "position")
        number = np.searchsorted(ends, position)
        found.append(_in_range(series, number))
        extremes = np.argsort(position).take([0, -2, -1], mode="wrap")
        order = np.argsort(number, kind="stable")
        firsts = np.sort(np.concatenate([order[span][:2] for span in ranges_of(number[order])]))
        for each in range(len(ends) + 1):
            others = np.union1d(firsts[number[firsts] > each][:2], extremes[number[extremes] != each])
            found.append(_in_range(series.take(others), each, is_own=False))
    return shuffled(pa.concat_tables(found), "range_id")


def by_overlap(rows: pa.Table, cuts: Cuts) -> pa.Table:
    """Shuffle runs of ``count`` pushes to each range (``low``, ``high``] that they overlap, and epochs to all."""

    def between(some: pa.Table, number: int, low: int, high: int) -> pa.Table:
        return with_columns(_in_range(some, number), low=np.full(len(some), low), high=np.full(len(some), high))

    found = [between(_uncut(rows, cuts), 0, 0, OPEN_END)]
    for series, ends in _cut_series(rows, cuts):
        last, has_epoch = numbers(series, "position"), series["epoch"].is_valid().to_numpy()
        before = last - numbers(series, "count")
        for number, (low, high) in enumerate(zip([0, *ends], [*ends, OPEN_END], strict=True)):
            found.append(between(series.filter(has_epoch | ((last > low) & (before < high))), number, low, high))
    return shuffled(pa.concat_tables(found), "range_id")


def _uncut(rows: pa.Table, cuts: Cuts) -> pa.Table:
    return rows.filter(~np.isin(numbers(rows, "series"), list(cuts))) if cuts else rows


def _cut_series(rows: pa.Table, cuts: Cuts) -> Iterator[tuple[pa.Table, np.ndarray]]:
    """Yield the events of each series that is cut, in the order of time, and its cuts."""
    if cuts:
        rows = rows.filter(np.isin(numbers(rows, "series"), list(cuts)))
        rows = rows.take(time_order(rows, numbers(rows, "series")))
        for span in ranges_of(numbers(rows, "series")):
            yield rows[span], cuts[rows["series"][span.start].as_py()]


def _in_range(rows: pa.Table, number: np.ndarray | int, *, is_own: bool = True) -> pa.Table:
    range_id = mixed(numbers(rows, "series"), np.full(len(rows), number))
    return with_columns(rows, range_id=range_id, is_own=np.full(len(rows), is_own))


def without_replays(copies: pa.Table, is_duplicate: np.ndarray) -> pa.Table:
    """Keep the last `REPEATS_MAX` duplicates of a message on a link: they say whether one came after a request."""
    keys = mixed(*(numbers(copies, name) for name in ("msg_id", "node_id", "peer_id", "source_id")))
    ascending = np.sort(keys[is_duplicate])
    replayed = ascending[REPEATS_MAX:][ascending[REPEATS_MAX:] == ascending[:-REPEATS_MAX]]
    if not len(replayed):
        return copies
    rows = np.flatnonzero(is_duplicate & np.asarray(pc.is_in(keys, pa.array(replayed))))
    rows = rows[np.lexsort((numbers(copies, "t")[rows], keys[rows]))]
    keep = np.ones(len(keys), dtype=bool)
    keep[rows[:-REPEATS_MAX]] = keys[rows[:-REPEATS_MAX]] != keys[rows[REPEATS_MAX:]]
    return copies.filter(keep)
