"""Silver as Parquet files, written by the workers themselves: a fifth of what Spark's writer takes.

This file imports of dep2p only what travels to workers by value with it: they need pyarrow and numpy.
"""

import os
import re
import shutil
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from dep2p.base.system.files import sync_directory, sync_file
from dep2p.spark_analytics.ingest.dates import by_date
from dep2p.spark_analytics.ingest.decode import Layout, batches_of, filled
from dep2p.spark_analytics.kernels.stages import SilverSplit, splits_of, survey_path
from dep2p.spark_analytics.kernels.survey import write_survey

GROUP_ROWS = 1 << 17
"""Events in a row group of a Parquet file; a worker holds this many of each part."""
OPEN_FILES_MAX = 64
"""Files that a worker keeps open. A date that comes again after its file was closed gets another file."""
WRITTEN_DDL = "file STRING"


def writer(layout: Layout, scratch: str) -> Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """A function for ``mapInArrow``: rows (path[, content]) of files become silver below ``scratch``, a directory for
    each part and date. Yields the files written (`WRITTEN_DDL`), relative to it; others there are of failed attempts.
    """

    def write(files: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        schema = layout.schema(encoded=True)
        name = uuid.uuid4().hex
        names: list[str] = []
        held: dict[str, list[pa.RecordBatch]] = {}
        opened: dict[str, pq.ParquetWriter] = {}

        def flush(part: str) -> None:
            tables = [pa.Table.from_batches([batch]) for batch in held.pop(part)]
            table = pa.concat_tables(tables, promote_options="default").unify_dictionaries()
            for date, rows in by_date(part, table):
                directory = f"part={part}/date={date}"
                if directory not in opened:
                    if len(opened) >= OPEN_FILES_MAX:
                        opened.pop(next(iter(opened))).close()
                    names.append(f"{directory}/{name}.{len(names):06}.parquet")
                    opened[directory] = parquet_writer(os.path.join(scratch, names[-1]), schema)
                opened[directory].write_table(filled(rows, schema))

        for part, batch in batches_of(files, layout):
            held.setdefault(part, []).append(batch)
            if sum(map(len, held[part])) >= GROUP_ROWS:
                flush(part)
        for part in list(held):
            flush(part)
        for file in opened.values():
            file.close()
        if names:
            (files_of,) = splits_of((f"{scratch}/{file}", f"{scratch}/{file}") for file in names)
            split = SilverSplit(files_of, schema)
            names.append(survey_path(names[0]))
            Path(scratch, names[-1]).parent.mkdir(exist_ok=True)
            write_survey(split, os.path.join(scratch, names[-1]), with_hours="batch=" in os.path.basename(scratch))
        yield pa.RecordBatch.from_pydict({"file": pa.array(names, pa.string())})

    return write


def parquet_writer(path: str, schema: pa.Schema) -> pq.ParquetWriter:
    """Create a file of silver, and its directory."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    return pq.ParquetWriter(
        path,
        schema,
        compression="zstd",
        use_dictionary=_repeated(schema),
        column_encoding=dict.fromkeys(("seq", "t"), "DELTA_BINARY_PACKED"),
        write_batch_size=1 << 14,
        write_statistics=["t", "k", "kind", "node_id"],
        store_schema=False,  # so that dictionaries are plain texts to those who read the file
    )


def _repeated(schema: pa.Schema) -> list[str]:
    """Return the columns to write with dictionaries: half the time and two thirds of the bytes of trying them for
    all."""
    found = [field.name for field in schema if field.name not in ("seq", "t", "msg_id", "validation_us")]
    for field in schema:
        if pa.types.is_struct(field.type):
            found += [f"{field.name}.{inner.name}" for inner in field.type if pa.types.is_string(inner.type)]
    return found


def finisher(
    scratch: str, place: str, written: set[str]
) -> Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """A function for ``mapInArrow`` over a single row: the files below ``scratch`` replace those in ``place``.

    It runs where the writers ran, so that no other process needs to reach the place. Yields the files that it found.
    """

    def finish(rows: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for _ in rows:
            found = put_in_place(scratch, place, written)
            yield pa.RecordBatch.from_pydict({"file": pa.array(found, pa.string())})

    return finish


def put_in_place(scratch: str, place: str, written: set[str]) -> list[str]:
    """Replace ``place`` by the ``written`` files below ``scratch`` if all are there; return those that are."""
    foreign = foreign_in(place)
    if foreign:
        shutil.rmtree(scratch, ignore_errors=True)
        raise FileExistsError(foreign)
    found: list[str] = []
    for path in Path(scratch).glob("*/**/*.*"):
        name = path.relative_to(scratch).as_posix()
        if name in written:
            found.append(name)
        else:
            path.unlink()
    if len(found) == len(written):
        os.makedirs(scratch, exist_ok=True)
        if os.path.basename(place).startswith("batch="):  # a micro-batch is never written again
            for written_path in (*Path(scratch).rglob("*"), Path(scratch)):
                sync(written_path)
        shutil.rmtree(place, ignore_errors=True)
        os.rename(scratch, place)
        for stale in Path(place).parent.glob(f"{hidden(place)}*"):
            shutil.rmtree(stale, ignore_errors=True)
    return found


def sync(path: str | Path) -> None:
    """Flush a file or a directory to disk."""
    (sync_directory if os.path.isdir(path) else sync_file)(Path(path))


def foreign_in(place: str) -> str:
    """Name in words the foreign files at a place for silver, which would be lost; "" when there are none."""
    if not os.path.isdir(place):
        return (
            f"{place} is not a directory: the silver table needs a directory of its own"
            if os.path.lexists(place)
            else ""
        )
    return foreign_of(place, [name for name in os.listdir(place) if not _OWN.fullmatch(name)])


def foreign_of(place: str, names: list[str]) -> str:
    """Name in words the foreign files among names that were found; "" when there are none."""
    shown = ", ".join(sorted(names)[:3]) + (", …" if len(names) > 3 else "")
    return (
        f"{place} contains files that are not part of a silver table ({shown}), which would be lost: choose another "
        "location"
        if names
        else ""
    )


_OWN = re.compile(r"part=\w+|_survey|\.?_SUCCESS(\.crc)?")


def hidden(place: str) -> str:
    """Return the prefix of directories beside a place that are to replace it."""
    return f".{os.path.basename(place)}-new-"


def scratch_of(place: str) -> str:
    """Return the path of a new directory beside a place that is to replace it."""
    return os.path.join(os.path.dirname(place), hidden(place) + uuid.uuid4().hex)
