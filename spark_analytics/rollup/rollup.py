"""Both passes over a growing table, from stored results and the events of the open hour.

The first pass is stored for each split of silver, and the second for each finished period. The earlier days and the
earlier hours of the last day each have a stored total, so a round reads a few files however old the table is.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.ingest.dates import DAY_US, HOUR_US
from dep2p.spark_analytics.ingest.silver import layout, silver_files
from dep2p.spark_analytics.kernels.carry import carried_digest, carried_since, reduce_period, resumed
from dep2p.spark_analytics.kernels.partials import Tables, numbers
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.kernels.skew import OPEN_END
from dep2p.spark_analytics.kernels.stages import SilverSplit, SplitFiles, location_of, splits_of
from dep2p.spark_analytics.kernels.survey import hours_of, survey
from dep2p.spark_analytics.kernels.totals import STEP, merged_periods
from dep2p.spark_analytics.metrics.analysis import STEPS_S, RunningSurvey, Survey, second_pass
from dep2p.spark_analytics.metrics.clocks import TRAFFIC_FLOOR_US
from dep2p.spark_analytics.metrics.runs import sources_of
from dep2p.spark_analytics.metrics.selection import ROWS_MAX
from dep2p.spark_analytics.rollup.periods import PeriodInput, PeriodPlan
from dep2p.spark_analytics.rollup.sources import merged_surveys, run_keys, with_joined_sources
from dep2p.spark_analytics.rollup.store import (
    DamagedRollup,
    RollupIndex,
    RollupStore,
    StoredPeriod,
    StoredSplit,
)


class Rollup(RunningSurvey):
    """Keeps its results in ``directory``. Places of local silver may come, go and be rewritten between two reports.

    ``rows_max`` bounds the stored tables, so it applies to every call.
    """

    def __init__(self, directory: Path, rows_max: int = ROWS_MAX) -> None:
        super().__init__()
        self._store = RollupStore(directory)
        if self._store.index.rows_max != rows_max:
            self._store.index = RollupIndex(rows_max=rows_max)
        self._splits: list[tuple[str, StoredSplit]] = []

    def update(self, engine: AnalysisEngine, silver: Sequence[str], rows_max: int) -> Tables:
        """Return the first pass over these places. Raises ``OSError``."""
        return self._committed(partial(self._surveyed, silver))

    def must_repeat(self, found: Survey) -> bool:
        """Whether files were joined in a run that has copies or strays. Those are left out file by file."""
        if "joined" not in found.raw:
            return False
        index, files = self._store.index, sources_of(found.raw["stretches"])
        doubtful = run_keys(files[files["overlaps"] | files["source_id"].isin(found.excluded)])
        if runs := np.intersect1d(doubtful, found.raw["joined"]["run_key"]).tolist():
            index.apart, index.places = [*index.apart, *runs], {}
        return bool(runs)

    def measure(
        self, engine: AnalysisEngine, silver: Sequence[str], first: Survey, scope: PassScope, rows_max: int
    ) -> Tables:
        """Return the second pass over the places of the last `update`. Raises ``OSError``, and the engine's errors."""
        return self._committed(partial(self._measured, engine, first, scope))

    def _committed(self, compute: Callable[[], Tables]) -> Tables:
        try:
            tables = compute()
        except DamagedRollup:
            self._store.index = RollupIndex(rows_max=self._store.index.rows_max, apart=self._store.index.apart)
            tables = compute()
        self._store.commit()
        return tables

    def _surveyed(self, silver: Sequence[str]) -> Tables:
        store, index = self._store, self._store.index
        merge = partial(merged_surveys, index.rows_max, index.apart)
        total = partial(store.total, LocalEngine(), merge)
        stamps = {place: _stamp(place) for place in silver}
        known = {stamp: split for splits in index.places.values() for stamp, split in splits.items()}
        index.places = {
            stamp: index.places[stamp] if stamp in index.places else self._splits_in(place, known)
            for place, stamp in stamps.items()
        }
        self._splits = [(place, split) for place, stamp in stamps.items() for split in index.places[stamp].values()]
        last = {split.file: max(split.hours, default=0) for _, split in self._splits}
        now = min(max(last.values(), default=0), time.time_ns() // 1000 // HOUR_US)
        today = now - now % 24
        days = total("surveys of days", [file for file, hour in last.items() if hour < today])
        hours = total("surveys of hours", [file for file, hour in last.items() if today <= hour < now])
        return merge([days, hours, merge(store.read(file) for file, hour in last.items() if hour >= now)])

    def _splits_in(self, place: str, known: dict[str, StoredSplit]) -> dict[str, StoredSplit]:
        found: dict[str, StoredSplit] = {}
        for files in splits_of((path, path) for path in silver_files([place])):
            paths = [str(path) for of_part in files.values() for path in of_part]
            name = location_of(paths[0]).split
            stamp = f"{os.path.basename(place)} {name} {sum(map(os.path.getsize, paths))}"
            found[stamp] = known.get(stamp) or self._stored_split(name, files)
        return found

    def _stored_split(self, name: str, files: SplitFiles) -> StoredSplit:
        """The workers have surveyed the split already, so a job of Spark would cost more than what is left."""
        index, split = self._store.index, SilverSplit(files, layout().schema(encoded=True))
        split.check()  # its survey would outlast a damaged file that is then removed
        tables = with_joined_sources(survey(index.rows_max, split), index.apart)
        if "hours" not in tables:  # the stored survey is damaged
            tables["hours"] = hours_of(split)
        return StoredSplit(self._store.write(tables), name, np.unique(numbers(tables["hours"], "hour")).tolist())

    def _measured(self, engine: AnalysisEngine, first: Survey, scope: PassScope) -> Tables:
        store, index, hours = self._store, self._store.index, first.raw["hours"]
        plan = PeriodPlan(hours, first.raw["stretches"], replace(scope, bucket_us=_stored_step_us(scope.bucket_us)))

        def run(given: PeriodInput, before: StoredPeriod | None, end: int) -> Tables:
            splits = [(place, split) for place, split in self._splits if not given.hours.isdisjoint(split.hours)]
            splits = splits or self._splits[-1:]  # the carried rows need a pass, too
            places, names = sorted({place for place, _ in splits}), frozenset(split.name for _, split in splits)
            work = second_pass(given.scope, hours["events"][hours["hour"].isin(given.hours)].sum(), index.rows_max)
            work = replace(work, splits=names, carried=resumed(store.read(before.file), scope.cuts) if before else {})
            if end != OPEN_END:
                work = replace(work, reducer=partial(reduce_period, given.scope, end))
            return engine.run(places, work) | {STEP: pa.table({"us": [given.scope.bucket_us]})}

        ends, begin, before = plan.ends(int(first.timeline["runs"]["last_t"].max()), index.periods), -OPEN_END, None
        for end in ends:
            given = plan.input(begin, end, before)
            if end not in index.periods or not _holds(index.periods[end], given):
                tables = run(given, before, end)
                peers = np.append(numbers(tables["copies"], "peer_id"), numbers(tables["gossip"], "peer_id"))
                untraced = np.setdiff1d(peers, scope.traced).tolist()
                file, step_us = store.write(tables), given.scope.bucket_us
                index.periods[end] = StoredPeriod(
                    file,
                    given.key,
                    step_us,
                    given.ahead_us,
                    untraced,
                    carried_digest(tables),
                    carried_since(tables, end),
                )
                store.commit()  # catching up with a long past resumes here after an interrupt
            begin, before = end, index.periods[end]
        index.periods = {end: index.periods[end] for end in ends}
        return self._with_totals(engine, run(plan.input(begin, OPEN_END, None), before, OPEN_END), scope.bucket_us)

    def _with_totals(self, engine: AnalysisEngine, newest: Tables, bucket_us: int) -> Tables:
        """Merge the results of the open period with those of all stored ones."""
        store, index = self._store, self._store.index
        merge = partial(merged_periods, bucket_us, index.rows_max)
        total = partial(store.total, engine, merge)
        if index.bucket_us != bucket_us:
            index.bucket_us = bucket_us
            index.totals = {name: total for name, total in index.totals.items() if name not in ("days", "hours")}
        days = total("days", [one.file for end, one in index.periods.items() if not end % DAY_US])
        hours = total("hours", [one.file for end, one in index.periods.items() if end % DAY_US])
        tables = merge([newest, hours, days])
        del tables[STEP]
        return tables | {"push_latency": tables["push_latency"].filter(numbers(tables["push_latency"], "pushes") > 0)}


def _stamp(place: str) -> str:
    """Identify the content of a place. Whoever rewrites its files replaces their surveys, too."""
    with contextlib.suppress(FileNotFoundError):
        found = os.stat(os.path.join(place, "_survey"))
        return f"{os.path.basename(place)} {found.st_ino} {found.st_mtime_ns}"
    return f"{place} {sum(path.stat().st_mtime_ns for path in Path(place).rglob('*.parquet'))}"


def _holds(stored: StoredPeriod, given: PeriodInput) -> bool:
    """Whether stored results are still right. Each new reading changes the fit of the clocks, but rarely by much."""
    then, now = stored.ahead_us, given.ahead_us
    return (
        stored.key == given.key
        and given.scope.bucket_us % stored.bucket_us == 0
        and all(abs(then.get(node, 0) - now.get(node, 0)) < TRAFFIC_FLOOR_US for node in then | now)
        and set(stored.untraced).isdisjoint(given.scope.traced.tolist())
    )


def _stored_step_us(bucket_us: int) -> int:
    """Return the longest step that divides this one and each that the report will have as the table grows."""
    return math.gcd(bucket_us, DAY_US, *(step_s * 1_000_000 for step_s in STEPS_S if step_s * 1_000_000 > bucket_us))
