"""Joins by key and time. Their memory follows the rows that match, and not the product of both sides."""

import numpy as np

Points = tuple[np.ndarray, np.ndarray]
"""The columns key and time."""
Intervals = tuple[np.ndarray, np.ndarray, np.ndarray]
"""The columns key, begin and end. An interval includes both of its ends."""


def expanded(low: np.ndarray, high: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return (row, number) for each number from a row's ``low`` to before its ``high``."""
    counts = np.maximum(high - low, 0)
    rows = np.repeat(np.arange(len(low)), counts)
    return rows, np.arange(len(rows)) + np.repeat(low - (np.cumsum(counts) - counts), counts)


def points_within(points: Points, intervals: Intervals) -> tuple[np.ndarray, np.ndarray]:
    """Return the row numbers (point, interval) of each point that lies in an interval with the same key."""
    (key, t), (interval_key, begin, end) = points, intervals
    # As ranks, a key and a time fit into one integer that sorts by both.
    times, time_rank = np.unique(t, return_inverse=True)
    starts = np.unique(np.append(key, interval_key), return_inverse=True)[1] * len(times)
    places, interval_start = starts[: len(key)] + time_rank, starts[len(key) :]
    order = np.argsort(places, kind="stable")
    low = np.searchsorted(places[order], interval_start + np.searchsorted(times, begin))
    high = np.searchsorted(places[order], interval_start + np.searchsorted(times, end, "right"))
    interval, at = expanded(low, high)
    return order[at], interval


def overlapping(ones: Intervals, others: Intervals) -> tuple[np.ndarray, np.ndarray]:
    """Return the row numbers (one, other) of each two intervals with the same key of which one begins in the other."""
    key, begin, end = ones
    later_one, earlier_other = points_within((key, begin), others)
    later_other, earlier_one = points_within(others[:2], (key, begin + 1, end))
    return np.append(later_one, earlier_one), np.append(earlier_other, later_other)
