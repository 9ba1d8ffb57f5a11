"""Writes the rows of a task as Parquet files with Delta's statistics. It runs on executors, and needs only pyarrow.

Each attempt of a task has new names, and a file counts only once a commit names it.
"""

import json
import uuid
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from dep2p.traces.places import Place

WRITTEN_SCHEMA: Final = (
    "name string, date string, size_bytes long, rows long, malformed long, statistics string, null_columns string"
)
_BUFFER_BYTES: Final = 64 << 20
_BOUND_CHARS: Final = 256
_ALMOST_A_MILLISECOND: Final = timedelta(microseconds=999)
BOUNDED_COLUMNS: Final = ("publishedAt", "timestamp", "topic", "sender", "clientId", "offset", "error")
"""The columns that have statistics, by which engines skip files."""


class WrittenFile(NamedTuple):
    """A row of `WRITTEN_SCHEMA`."""

    name: str
    date: str
    size_bytes: int
    rows: int
    malformed: int
    statistics: str
    null_columns: str
    """A line for each column or field that has no value in the file, such as ``reading.gps.x``."""


def write_files(place: Place, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Write the rows by their dates, and yield a `WrittenFile` for each file. Raises ``OSError``."""
    for rows in _buffered(batches):
        for date in pc.unique(rows["date"]):
            of_date = rows.filter(pc.equal(rows["date"], date)).drop_columns("date")
            yield pa.RecordBatch.from_pylist([_write(place, str(date), of_date)._asdict()])


def _buffered(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    waiting: list[pa.RecordBatch] = []
    size_bytes = 0
    for batch in batches:
        waiting.append(batch)
        size_bytes += batch.nbytes
        if size_bytes >= _BUFFER_BYTES:
            yield pa.Table.from_batches(waiting)
            waiting, size_bytes = [], 0
    if waiting:
        yield pa.Table.from_batches(waiting)


def _write(place: Place, date: str, rows: pa.Table) -> WrittenFile:
    name, buffer = f"date={date}/part-{uuid.uuid4()}.zstd.parquet", pa.BufferOutputStream()
    pq.write_table(rows, buffer, compression="zstd", store_schema=False)
    data = buffer.getvalue().to_pybytes()
    place.write(name, data)
    malformed = len(rows) - rows["error"].null_count
    null_columns = [path for column in rows.column_names for path in _null_paths(rows[column], column)]
    return WrittenFile(name, date, len(data), len(rows), malformed, _statistics(rows), "\n".join(null_columns))


def _null_paths(values: pa.ChunkedArray, path: str) -> Iterator[str]:
    kind = values.type
    if pa.types.is_struct(kind):
        for field, inner in zip(kind, values.flatten(), strict=True):
            yield from _null_paths(inner, f"{path}.{field.name}")
    elif pa.types.is_map(kind):
        entries = values.cast(pa.list_(pa.struct([kind.key_field, kind.item_field])))
        yield from _null_paths(pc.list_flatten(entries).flatten()[1], f"{path}[]")
    elif pa.types.is_list(kind):
        yield from _null_paths(pc.list_flatten(values), f"{path}[]")
    elif values.null_count == len(values):
        yield path


def null_readings(files: Sequence[WrittenFile]) -> list[str]:
    """Return the parts of ``reading`` that have no value in any of these files, of which there is at least one."""
    first, *others = (each.null_columns.split("\n") for each in files)
    return [path for path in first if path.startswith("reading") and all(path in each for each in others)]


def _statistics(rows: pa.Table) -> str:
    lowest: dict[str, object] = {}
    highest: dict[str, object] = {}
    for name in BOUNDED_COLUMNS:
        low, high = pc.min_max(rows[name]).as_py().values()
        if isinstance(low, datetime):  # Delta's bounds have milliseconds
            low, high = (each.isoformat(timespec="milliseconds") for each in (low, high + _ALMOST_A_MILLISECOND))
        if low is not None and max(len(str(low)), len(str(high))) <= _BOUND_CHARS:
            lowest[name], highest[name] = low, high
    nulls = {name: rows[name].null_count for name in BOUNDED_COLUMNS}
    return json.dumps({"numRecords": len(rows), "minValues": lowest, "maxValues": highest, "nullCount": nulls})
