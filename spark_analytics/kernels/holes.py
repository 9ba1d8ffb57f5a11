"""What a hole in a reader's trace means for a delivery that the trace lacks.

As in `kernels.due`, the two rules take numpy's arrays and Spark's columns alike. `metrics.holes` finds the holes.
"""

from typing import NamedTuple

import numpy as np

from dep2p.spark_analytics.kernels.due import Values
from dep2p.spark_analytics.kernels.intervals import overlapping


class TraceHoles(NamedTuple):
    """Columns. ``node`` has no trace from ``begin`` to ``end``. It was down until ``running_t``, and then ran."""

    node: Values
    begin: Values
    running_t: Values
    end: Values


def hides_arrival(hole: TraceHoles, t0: Values, acknowledged_t: Values) -> Values:
    """Whether an acknowledged message may have arrived in a hole.

    Outside of holes, an acknowledgement without a delivery only means that the node had no reader.
    """
    was_running = (hole.running_t < hole.end) | (acknowledged_t <= hole.end)
    return was_running & (t0 <= hole.end) & (hole.begin <= acknowledged_t)


def hides_outcome(hole: TraceHoles, t0: Values, is_kept: Values, settle_us: int) -> Values:
    """Whether a message may have arrived in a hole. One that an outbox or a capture keeps can wait for its reader."""
    is_in_time = (hole.running_t <= t0 + settle_us) | (is_kept & (hole.begin <= t0 + settle_us))
    return is_in_time & (hole.running_t < hole.end) & (t0 <= hole.end)


def arrived_in_hole(holes: TraceHoles, reader: np.ndarray, t0: np.ndarray, acknowledged_t: np.ndarray) -> np.ndarray:
    """Return the numbers of the rows for which some hole `hides_arrival`."""
    row, near = _near(holes, reader, t0, acknowledged_t)
    return np.unique(row[hides_arrival(near, t0[row], acknowledged_t[row])])


def unknown_in_hole(
    holes: TraceHoles, reader: np.ndarray, t0: np.ndarray, is_kept: np.ndarray, settle_us: int
) -> np.ndarray:
    """Return the numbers of the rows for which some hole `hides_outcome`."""
    row, near = _near(holes, reader, t0, t0 + settle_us)
    return np.unique(row[hides_outcome(near, t0[row], is_kept[row], settle_us)])


def _near(holes: TraceHoles, node: np.ndarray, begin: np.ndarray, end: np.ndarray) -> tuple[np.ndarray, TraceHoles]:
    row, hole = overlapping((node, begin, end), (holes.node, holes.begin, holes.end))
    return row, TraceHoles(*(column[hole] for column in holes))
