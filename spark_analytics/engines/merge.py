"""Rewrites files of silver as one split, on a worker. This file travels there by value."""

import contextlib
import datetime
import os
import uuid
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from dep2p.spark_analytics.engines.compact import GROUP_ROWS, parquet_writer
from dep2p.spark_analytics.ingest.dates import DAY_US, by_date, date_of
from dep2p.spark_analytics.ingest.decode import filled
from dep2p.spark_analytics.ingest.silver import KIND_CODES, PARTS
from dep2p.spark_analytics.kernels.stages import SilverSplit, damaged_file, location_of, splits_of, survey_path
from dep2p.spark_analytics.kernels.survey import write_survey

MERGED: Final = "merged-"
"""The start of the name of a split whose rows were in other files before."""


def merge_files(schema: pa.Schema, scratch: str, files: Sequence[str]) -> str:
    """Write the rows of files of any release with today's columns; return the place, which is new for each attempt."""
    name, by_directory = MERGED + uuid.uuid4().hex, dict[tuple[str, str], list[str]]()
    place, written = f"{scratch}/{name}", list[str]()
    os.makedirs(place)
    for file in files:
        by_directory.setdefault(location_of(file)[1:3], []).append(file)
    for number, ((part, date), group) in enumerate(by_directory.items()):
        written += _rewrite(schema, group, f"{place}/part={part}", date, f"{name}.{number}")
    if written:
        survey_files(schema, written)
    return place


def survey_files(schema: pa.Schema, files: Sequence[str]) -> str:
    """Store the survey of the split that these files make up, and return its path."""
    (split,), path = splits_of((file, file) for file in files), survey_path(files[0])
    os.makedirs(os.path.dirname(path), exist_ok=True)
    write_survey(SilverSplit(split, schema), path, with_hours=True)
    return path


def last_day(file: str) -> int:
    """Return the date of a file's last event, in days since 1970. Silver of 0.2.0 has it only in the footer."""
    at = location_of(file)
    if at.date:
        return (datetime.date.fromisoformat(at.date) - datetime.date(1970, 1, 1)).days
    footer = pq.read_metadata(file)
    column = footer.schema.names.index("t")
    groups = (footer.row_group(number).column(column).statistics for number in range(footer.num_row_groups))
    times = [int(group.max) for group in groups if at.part in PARTS and group is not None and group.has_min_max]
    return max(times, default=os.stat(file).st_mtime_ns // 1000) // DAY_US


def _rewrite(schema: pa.Schema, files: Sequence[str], directory: str, date: str, name: str) -> list[str]:
    """Write the rows of files that have the same part and ``date``. Those of 0.2.0 have no date, and no ``kind``."""
    paths, part = list[str](), location_of(files[0]).part
    writers: dict[str, pq.ParquetWriter] = {}
    with contextlib.ExitStack() as stack:
        for rows in _row_groups(files, schema):
            if date or part not in PARTS:
                dated = [(date or date_of(last_day(files[0])), rows)]
            else:
                kinds = pa.array(list(KIND_CODES)).take(rows["k"])
                dated = list(by_date(part, rows.set_column(schema.get_field_index("kind"), "kind", kinds)))
            for own, some in dated:
                if own not in writers:
                    paths.append(f"{directory}/date={own}/{name}.{len(writers)}.parquet")
                    writers[own] = stack.enter_context(parquet_writer(paths[-1], schema))
                writers[own].write_table(some)
    return paths


def _row_groups(files: Sequence[str], schema: pa.Schema) -> Iterator[pa.Table]:
    held: list[pa.Table] = []
    for rows in (rows for file in files for rows in _read(file, schema) if len(rows)):
        if held and sum(map(len, held)) + len(rows) > GROUP_ROWS:
            yield pa.concat_tables(held).unify_dictionaries()
            held = []
        held.append(rows)
    if held:
        yield pa.concat_tables(held).unify_dictionaries()


def _read(path: str, schema: pa.Schema) -> Iterator[pa.Table]:
    try:
        footer = pq.read_metadata(path)
        texts = {field.name for field in schema if pa.types.is_dictionary(field.type)}
        texts &= set(footer.schema.to_arrow_schema().names)
        with pq.ParquetFile(path, metadata=footer, read_dictionary=list(texts)) as file:
            for group in range(file.num_row_groups):
                yield filled(file.read_row_group(group, use_threads=False), schema)
    except pa.ArrowInvalid as error:
        raise damaged_file(path, error) from None
