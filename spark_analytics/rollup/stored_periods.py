"""The second pass of a rollup: the results of each finished period are stored, and a round measures the open one.

A *period* is a whole day, or one or more hours of the last day. `PeriodPlan` chooses their ends. The last period is
*open*, since its events still arrive. Each finished one has a state:

| State    | It means                                               | A round                    |
|----------|--------------------------------------------------------|----------------------------|
| `NEW`    | It has finished since the last round.                  | measures it, and stores it |
| `STALE`  | A late file or a new fit of the clocks has changed it. | measures it, and stores it |
| `STORED` | Its input is what it was.                              | reads none of its events   |

Say that a message is published at 9:59 and arrives at 10:01. The period that ends at 10:00 cannot judge it, so it
stores its rows as *carried* ones, and the next period measures them with its own. Periods are therefore measured in
order, and one whose carried rows change makes the next one stale.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import partial

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.ingest.dates import DAY_US
from dep2p.spark_analytics.kernels.carry import carried_digest, carried_since, reduce_period, resumed
from dep2p.spark_analytics.kernels.partials import Tables, numbers
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.kernels.skew import OPEN_END
from dep2p.spark_analytics.kernels.totals import STEP, merged_periods
from dep2p.spark_analytics.metrics.analysis import STEPS_S, Survey, second_pass
from dep2p.spark_analytics.metrics.clocks import TRAFFIC_FLOOR_US
from dep2p.spark_analytics.rollup.periods import PeriodInput, PeriodPlan
from dep2p.spark_analytics.rollup.store import RollupStore, StoredPeriod
from dep2p.spark_analytics.rollup.stored_surveys import PlacedSplit


class _PeriodState(Enum):
    NEW = auto()
    STALE = auto()
    STORED = auto()


class StoredPeriods:
    """One round of the second pass, over the ``splits`` that ``survey`` describes."""

    def __init__(
        self,
        store: RollupStore,
        engine: AnalysisEngine,
        splits: Sequence[PlacedSplit],
        survey: Survey,
        scope: PassScope,
    ) -> None:
        self._store = store
        self._engine = engine
        self._splits = splits
        self._survey = survey
        self._scope = scope

    def measure(self) -> Tables:
        """Return the results of all periods, merged. Raises ``OSError``, and the engine's errors."""
        index, raw = self._store.index, self._survey.raw
        stored_scope = replace(self._scope, bucket_us=_stored_step_us(self._scope.bucket_us))
        plan = PeriodPlan(raw["hours"], raw["stretches"], stored_scope)
        ends = plan.ends(int(self._survey.timeline["runs"]["last_t"].max()), index.periods)
        begin, previous = -OPEN_END, None
        for end in ends:
            given = plan.input(begin, end, previous)
            if _state_of(index.periods.get(end), given) is not _PeriodState.STORED:
                index.periods[end] = self._stored(self._run(given, previous, end), given, end)
                self._store.commit()  # catching up with a long past resumes here after an interrupt
            begin, previous = end, index.periods[end]
        index.periods = {end: index.periods[end] for end in ends}  # a finished day replaces its hours
        return self._with_totals(self._run(plan.input(begin, OPEN_END, None), previous, OPEN_END))

    def _run(self, given: PeriodInput, previous: StoredPeriod | None, end: int) -> Tables:
        """Measure one period: its own events, and the rows that ``previous`` has carried into it."""
        splits = [each for each in self._splits if not given.hours.isdisjoint(each.split.hours)]
        splits = splits or list(self._splits[-1:])  # the carried rows need a pass, too
        hours = self._survey.raw["hours"]
        events = hours["events"][hours["hour"].isin(given.hours)].sum()
        work = replace(
            second_pass(given.scope, events, self._store.index.rows_max),
            splits=frozenset(each.split.name for each in splits),
            carried=resumed(self._store.read(previous.file), self._scope.cuts) if previous else {},
        )
        if end != OPEN_END:  # the open period has no successor, so it judges all of its rows
            work = replace(work, reducer=partial(reduce_period, given.scope, end))
        tables = self._engine.run(sorted({each.place for each in splits}), work)
        return tables | {STEP: pa.table({"us": [given.scope.bucket_us]})}

    def _stored(self, tables: Tables, given: PeriodInput, end: int) -> StoredPeriod:
        peers = np.append(numbers(tables["copies"], "peer_id"), numbers(tables["gossip"], "peer_id"))
        return StoredPeriod(
            file=self._store.write(tables),
            key=given.key,
            bucket_us=given.scope.bucket_us,
            ahead_us=given.ahead_us,
            untraced=np.setdiff1d(peers, self._scope.traced).tolist(),
            carried=carried_digest(tables),
            carried_t=carried_since(tables, end),
        )

    def _with_totals(self, of_open_period: Tables) -> Tables:
        """Merge the results of the open period with those of all stored ones."""
        store, index, bucket_us = self._store, self._store.index, self._scope.bucket_us
        merge = partial(merged_periods, bucket_us, self._scope.recent_minute, index.rows_max)
        total = partial(store.total, self._engine, merge)
        if index.bucket_us != bucket_us:  # a longer table has a longer step in its timeline
            index.bucket_us = bucket_us
            index.totals = {name: total for name, total in index.totals.items() if name not in ("days", "hours")}
        days = total("days", [one.file for end, one in index.periods.items() if not end % DAY_US])
        hours = total("hours", [one.file for end, one in index.periods.items() if end % DAY_US])
        tables = merge([of_open_period, hours, days])
        del tables[STEP]
        return tables | {"push_latency": tables["push_latency"].filter(numbers(tables["push_latency"], "pushes") > 0)}


def _state_of(stored: StoredPeriod | None, given: PeriodInput) -> _PeriodState:
    """Return the state of a finished period."""
    if stored is None:
        return _PeriodState.NEW
    then, now = stored.ahead_us, given.ahead_us
    has_same_events = stored.key == given.key
    has_usable_step = given.scope.bucket_us % stored.bucket_us == 0
    # Each new reading changes the fit of the clocks, but rarely by much.
    has_same_clocks = all(abs(then.get(node, 0) - now.get(node, 0)) < TRAFFIC_FLOOR_US for node in then | now)
    has_same_nodes = set(stored.untraced).isdisjoint(given.scope.traced.tolist())
    is_right = has_same_events and has_usable_step and has_same_clocks and has_same_nodes
    return _PeriodState.STORED if is_right else _PeriodState.STALE


def _stored_step_us(bucket_us: int) -> int:
    """Return the longest step that divides this one and each that the report will have as the table grows."""
    return math.gcd(bucket_us, DAY_US, *(step_s * 1_000_000 for step_s in STEPS_S if step_s * 1_000_000 > bucket_us))
