"""Which outage explains that a delivery is lost, late or still waiting. Each delivery is blamed on one at most."""

from typing import NamedTuple

import numpy as np

DELAYED_US = 5_000_000
"""A delivery that takes longer counts as delayed by an outage."""


class OutageSpans(NamedTuple):
    """Columns. What is published from ``since`` to ``until``, by or for ``node``, is affected by the outage ``cause``.

    Where spans overlap, the earlier row wins.
    """

    node: np.ndarray
    cause: np.ndarray
    since: np.ndarray
    until: np.ndarray


NO_OUTAGES = OutageSpans(*np.zeros((4, 0), dtype=np.int64))


def blamed(spans: OutageSpans, publisher: np.ndarray, reader: np.ndarray, t0: np.ndarray) -> np.ndarray:
    """Return the id of the outage of each delivery, or 0."""
    causes, order = np.zeros(len(t0), dtype=np.int64), np.argsort(t0)
    lows, highs = np.searchsorted(t0[order], spans.since), np.searchsorted(t0[order], spans.until, "right")
    for span in np.flatnonzero(lows < highs)[::-1]:
        rows, node = order[lows[span] : highs[span]], spans.node[span]
        causes[rows[(publisher[rows] == node) | (reader[rows] == node)]] = spans.cause[span]
    return causes
