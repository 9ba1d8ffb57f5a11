"""The splits of a local table: their files, days and stored surveys. Functions raise ``OSError``."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

import pyarrow.parquet as pq

from dep2p.spark_analytics.engines.merge import last_day, survey_files
from dep2p.spark_analytics.ingest.decode import FILE_FAULT
from dep2p.spark_analytics.ingest.silver import CORRUPT, PARTS, layout, silver_files
from dep2p.spark_analytics.kernels.stages import location_of, splits_of, survey_path

SplitPaths = Sequence[str]


def splits_in(places: Iterable[Path]) -> list[SplitPaths]:
    """Return the splits of these places, in the order in which they were written."""
    found: dict[str, list[str]] = {}
    for file in silver_files([*map(str, places)]):
        found.setdefault(survey_path(file), []).append(file)
    return sorted(found.values(), key=lambda files: os.stat(files[0]).st_mtime_ns)


def batch_day(split: SplitPaths) -> int:
    """Return the number of the batch to which a split belongs: the day of its newest event."""
    return max(map(last_day, [file for file in split if location_of(file).part in PARTS] or split))


def unreadable_in(place: str) -> dict[str, str]:
    """Return the trace files that the decoder could not read into a place, each with its error."""
    files = (file for file in silver_files([place]) if location_of(file).part not in PARTS)
    wanted = [("reason", "=", f"{FILE_FAULT}unreadable")]
    tables = (pq.read_table(file, columns=["source", CORRUPT], filters=wanted, partitioning=None) for file in files)
    return {row["source"]: row[CORRUPT] for table in tables for row in table.to_pylist()}


def store_surveys(files: Iterable[str]) -> None:
    """Write the surveys of the splits that these files make up."""
    for split in splits_of((file, file) for file in files):
        survey_files(layout().schema(encoded=True), [str(file) for of_part in split.values() for file in of_part])
