"""Reports on a growing table from stored results, so that a round reads only the newest events.

A report takes two passes over *silver*, the Parquet files of decoded events:

1. The *survey* finds the nodes, their runs and their clocks. `StoredSurveys` keeps it for each file.
2. The second pass measures the messages, with the corrected clocks. `StoredPeriods` keeps it for each span of time.

Take a table that began on Monday, and a round on Wednesday at 10:40. The round surveys only the files that are new.
It measures only the events since 10:00, and merges those results with two stored totals: that of Monday and Tuesday,
and that of Wednesday until 10:00. So it reads a few files, however old the table is.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.kernels.partials import Tables
from dep2p.spark_analytics.kernels.scope import PassScope
from dep2p.spark_analytics.metrics.analysis import RunningSurvey, Survey
from dep2p.spark_analytics.metrics.runs import sources_of
from dep2p.spark_analytics.metrics.selection import ROWS_MAX
from dep2p.spark_analytics.rollup.sources import run_keys
from dep2p.spark_analytics.rollup.store import DamagedRollup, RollupIndex, RollupStore
from dep2p.spark_analytics.rollup.stored_periods import StoredPeriods
from dep2p.spark_analytics.rollup.stored_surveys import StoredSurveys


class Rollup(RunningSurvey):
    """Keeps its results in ``directory``. Places of local silver may come, go and be rewritten between two reports.

    ``rows_max`` bounds the stored tables, so it applies to every call.
    """

    def __init__(self, directory: Path, rows_max: int = ROWS_MAX) -> None:
        super().__init__()
        self._store = RollupStore(directory)
        if self._store.index.rows_max != rows_max:
            self._store.index = RollupIndex(rows_max=rows_max)
        self._surveys = StoredSurveys(self._store)

    def update(self, engine: AnalysisEngine, silver: Sequence[str], rows_max: int) -> Tables:
        """Return the first pass over these places. Raises ``OSError``."""
        return self._committed(partial(self._surveys.of, silver))

    def must_repeat(self, found: Survey) -> bool:
        """Whether the survey must be made again, because it has joined files that the report must tell apart.

        A survey joins the consecutive files of a run to stay small. But copied and stray files are left out one by one.
        """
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
        return self._committed(StoredPeriods(self._store, engine, self._surveys.splits, first, scope).measure)

    def _committed(self, compute: Callable[[], Tables]) -> Tables:
        """Compute, and store the index. All stored results derive from silver, so after damage they are made again."""
        try:
            tables = compute()
        except DamagedRollup:
            self._store.index = RollupIndex(rows_max=self._store.index.rows_max, apart=self._store.index.apart)
            tables = compute()
        self._store.commit()
        return tables
