"""The date partitions of silver. This file travels to workers by value, with `dep2p.spark_analytics.ingest.decode`."""

import time
from collections.abc import Iterator
from datetime import date, timedelta

import numpy as np
import pyarrow as pa

HOUR_US = 3_600_000_000
DAY_US = 86_400_000_000


def date_of(day: int) -> str:
    """Return a day since 1970 as ``YYYY-MM-DD``."""
    return (date(1970, 1, 1) + timedelta(day)).isoformat()


def by_date(part: str, rows: pa.Table) -> Iterator[tuple[str, pa.Table]]:
    """Split rows by the UTC date that their node's clock showed. Bad lines may have no time, so they get today's."""
    if part == "bad":
        yield date_of(time.time_ns() // 1000 // DAY_US), rows
        return
    days = rows["t"].to_numpy() // DAY_US
    if days.min() == days.max():
        yield date_of(int(days[0])), rows
        return
    order = np.argsort(days, kind="stable")
    for places in np.split(order, np.flatnonzero(np.diff(days[order])) + 1):
        yield date_of(int(days[places[0]])), rows.take(places)
