"""The first pass of a rollup: the survey of each split is stored, and a round merges the stored ones.

A *place* is a folder of silver, and a *split* is the files that one task wrote there. Each is known by a *stamp*, a
text that changes with its content. A place whose stamp is known is not even listed. In any other, only the splits with
a new stamp are read: after a late file, that is one split, and after a compaction those that it has written.
"""

import contextlib
import os
import time
from collections.abc import Sequence
from enum import Enum
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.ingest.dates import HOUR_US
from dep2p.spark_analytics.ingest.silver import layout, silver_files
from dep2p.spark_analytics.kernels.partials import Tables, numbers
from dep2p.spark_analytics.kernels.stages import SilverSplit, SplitFiles, location_of, splits_of
from dep2p.spark_analytics.kernels.survey import hours_of, survey
from dep2p.spark_analytics.rollup.sources import merged_surveys, with_joined_sources
from dep2p.spark_analytics.rollup.store import RollupStore, StoredSplit


class PlacedSplit(NamedTuple):
    """A surveyed split, and its folder."""

    place: str
    split: StoredSplit


class _SplitAge(Enum):
    """When a split has its last event. The two older groups seldom change, so each has a total of this name."""

    EARLIER_DAY = "surveys of days"
    EARLIER_HOUR = "surveys of hours"
    OPEN_HOUR = ""

    @classmethod
    def of(cls, hour: int, open_hour: int) -> "_SplitAge":
        if hour >= open_hour:
            return cls.OPEN_HOUR
        return cls.EARLIER_HOUR if hour // 24 == open_hour // 24 else cls.EARLIER_DAY


class StoredSurveys:
    """The surveys in one store. Its methods raise ``OSError``."""

    def __init__(self, store: RollupStore) -> None:
        self._store = store
        self.splits: list[PlacedSplit] = []
        """Those of the last survey."""

    def of(self, silver: Sequence[str]) -> Tables:
        """Return the survey of these places, and forget all others."""
        self._refresh(silver)
        store, files = self._store, self._files_by_age()
        merge = partial(merged_surveys, store.index.rows_max, store.index.apart)
        totals = [
            store.total(LocalEngine(), merge, age.value, files[age])
            for age in (_SplitAge.EARLIER_DAY, _SplitAge.EARLIER_HOUR)
        ]
        return merge([*totals, merge(map(store.read, files[_SplitAge.OPEN_HOUR]))])

    def _refresh(self, silver: Sequence[str]) -> None:
        index = self._store.index
        stamps = {place: _stamp_of_place(place) for place in silver}
        known = {stamp: split for splits in index.places.values() for stamp, split in splits.items()}
        index.places = {
            stamp: index.places[stamp] if stamp in index.places else self._splits_in(place, known)
            for place, stamp in stamps.items()
        }
        self.splits = [
            PlacedSplit(place, split) for place, stamp in stamps.items() for split in index.places[stamp].values()
        ]

    def _files_by_age(self) -> dict[_SplitAge, list[str]]:
        last_hours = {split.file: max(split.hours, default=0) for _, split in self.splits}
        # A node whose clock is ahead must not move the open hour into the future.
        open_hour = min(max(last_hours.values(), default=0), time.time_ns() // 1000 // HOUR_US)
        files: dict[_SplitAge, list[str]] = {age: [] for age in _SplitAge}
        for file, hour in last_hours.items():
            files[_SplitAge.of(hour, open_hour)].append(file)
        return files

    def _splits_in(self, place: str, known: dict[str, StoredSplit]) -> dict[str, StoredSplit]:
        """Return the splits of a place by their stamps, and survey those that are not ``known``."""
        found: dict[str, StoredSplit] = {}
        for files in splits_of((path, path) for path in silver_files([place])):
            paths = [str(path) for of_part in files.values() for path in of_part]
            name = location_of(paths[0]).split
            stamp = f"{os.path.basename(place)} {name} {sum(map(os.path.getsize, paths))}"
            found[stamp] = known.get(stamp) or self._surveyed(name, files)
        return found

    def _surveyed(self, name: str, files: SplitFiles) -> StoredSplit:
        """Store the survey of a split. The task that wrote it has done most of that, so it needs no job of Spark."""
        index, split = self._store.index, SilverSplit(files, layout().schema(encoded=True))
        split.check()  # its survey would outlast a damaged file that is then removed
        tables = with_joined_sources(survey(index.rows_max, split), index.apart)
        if "hours" not in tables:  # the stored survey is damaged
            tables["hours"] = hours_of(split)
        return StoredSplit(self._store.write(tables), name, np.unique(numbers(tables["hours"], "hour")).tolist())


def _stamp_of_place(place: str) -> str:
    """Whoever rewrites the files of a place replaces their surveys too, so that folder stands for all of them."""
    with contextlib.suppress(FileNotFoundError):
        found = os.stat(os.path.join(place, "_survey"))
        return f"{os.path.basename(place)} {found.st_ino} {found.st_mtime_ns}"
    return f"{place} {sum(path.stat().st_mtime_ns for path in Path(place).rglob('*.parquet'))}"
