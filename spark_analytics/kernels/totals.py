"""Adds up the stored results of hours and days."""

import os
import uuid
from collections.abc import Callable, Iterable, Sequence

import pyarrow as pa

from dep2p.spark_analytics.kernels.carry import CARRIED
from dep2p.spark_analytics.kernels.exchange import read_tables, write_tables
from dep2p.spark_analytics.kernels.partials import Tables, merged, numbers, remerged, with_columns
from dep2p.spark_analytics.kernels.scope import aged

STEP = "step"
"""The table that holds the ``bucket_us`` of stored results."""
Merge = Callable[[Iterable[Tables]], Tables]


def write_total(merge: Merge, directory: str, files: Sequence[str]) -> str:
    """Store the merged tables of these files, and return the new file's name. It is missing if they are damaged."""
    name = f"{uuid.uuid4().hex}.arrow"
    try:
        tables = merge(read_tables(os.path.join(directory, file)) for file in files)
    except OSError, pa.ArrowException:
        return name
    write_tables(tables, os.path.join(directory, name))
    return name


def merged_periods(bucket_us: int, recent_minute: int, rows_max: int, results: Iterable[Tables]) -> Tables:
    """Merge the results of periods, in steps of this length."""
    named = (named for each in results for named in _in_steps(each, bucket_us).items())
    tables = merged(((name, _aged(rows, recent_minute)) for name, rows in named), rows_max)
    return tables | {STEP: pa.table({"us": [bucket_us]})}


def _aged(rows: pa.Table, recent_minute: int) -> pa.Table:
    return remerged(aged(rows, recent_minute), rows) if "minute" in rows.column_names and len(rows) else rows


def _in_steps(stored: Tables, bucket_us: int) -> Tables:
    """Return the results among stored tables, in longer steps of time."""
    factor = bucket_us // stored[STEP]["us"][0].as_py()
    tables = {name: rows for name, rows in stored.items() if name != STEP and not name.startswith(CARRIED)}
    return tables | {
        name: remerged(with_columns(rows, bucket=numbers(rows, "bucket") // factor), rows)
        for name, rows in tables.items()
        if factor > 1 and "bucket" in rows.column_names
    }
