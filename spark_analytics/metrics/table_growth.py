"""How fast a table approaches the bound on its rows."""

from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.ingest.dates import DAY_US, HOUR_US
from dep2p.spark_analytics.kernels.partials import numbers

NEAR_BOUND: Final = 0.75
"""The share of the bound from which a live report warns."""


class TableGrowth(NamedTuple):
    """A table that is near its bound. ``is_by_time``: the rows that the bound leaves out are the newest."""

    rows: int
    rows_max: int
    is_by_time: bool
    rows_in_busiest_day: int
    rows_a_day: float = 0.0

    def over(self, span_us: int) -> "TableGrowth":
        """Add the rate, given the span of the whole trace."""
        mean = self.rows * DAY_US / max(span_us, HOUR_US)
        return self._replace(rows_a_day=max(mean, self.rows_in_busiest_day))


def growth_of(rows: pa.Table, rows_max: int) -> TableGrowth:
    """Describe a table. If its rows have times, the busiest day is the measure, since a fleet may have grown."""
    if rows.column_names[0] != "t":
        return TableGrowth(len(rows), rows_max, False, 0)
    t = np.sort(numbers(rows, "t"))
    busiest = int((np.searchsorted(t, t + DAY_US) - np.arange(len(t))).max())
    if busiest == len(t):  # a table that was cut on its first day
        busiest = busiest * DAY_US // max(int(t[-1] - t[0]), HOUR_US)
    return TableGrowth(len(rows), rows_max, True, busiest)
