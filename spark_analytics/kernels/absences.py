"""Tells the wait for an absent member or program from the time on the way.

A reliable message has *waited* if it took over a second, and its reader or its publisher came back in between.
"""

from typing import NamedTuple

import numpy as np

from dep2p.spark_analytics.kernels.blame import OutageSpans
from dep2p.spark_analytics.kernels.partials import ranges_of

WAIT_US_MIN = 1_000_000
RETURN_SLACK_US = 1_000_000
"""A return may be recorded this long after the arrival that it has caused."""


class Returns(NamedTuple):
    """Columns with a row for each time that a node came back, sorted by both."""

    node: np.ndarray
    t: np.ndarray


def returns_of(outages: OutageSpans, reader: np.ndarray, begin: np.ndarray) -> tuple[Returns, Returns]:
    """Return when nodes came back as publishers, and as readers. ``reader``, ``begin``: of each subscription."""
    count = len(outages.node) // 2  # the other half has their margins
    node, t = outages.node[:count], outages.until[:count]
    return _sorted(node, t), _sorted(np.append(node, reader), np.append(t, begin))


def _sorted(node: np.ndarray, t: np.ndarray) -> Returns:
    order = np.lexsort((t, node))
    return Returns(node[order], t[order])


def has_returned(returns: Returns, node: np.ndarray, t0: np.ndarray, t: np.ndarray) -> np.ndarray:
    """Mark the rows whose node came back after ``t0``, and by ``t``."""
    found, order = np.zeros(len(node), dtype=bool), np.argsort(node)
    for span in ranges_of(node[order]):
        rows = order[span]
        times = returns.t[slice(*(np.searchsorted(returns.node, node[rows[0]], side) for side in ("left", "right")))]
        found[rows] = np.searchsorted(times, t0[rows], "right") < np.searchsorted(
            times, t[rows] + RETURN_SLACK_US, "right"
        )
    return found
