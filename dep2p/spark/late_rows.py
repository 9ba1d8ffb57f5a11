# mypy: allow-subclassing-any
"""Logs the rows that a watermark discards, which Spark only counts in a query's progress."""

import logging
from typing import Any
from weakref import WeakSet

from pyspark.sql import SparkSession
from pyspark.sql.streaming import StreamingQueryListener

_logger = logging.getLogger("dep2p.spark")
_watched = WeakSet[SparkSession]()


class _LateRowsLog(StreamingQueryListener):
    def onQueryStarted(self, event: object) -> None:
        pass

    def onQueryTerminated(self, event: object) -> None:
        pass

    def onQueryProgress(self, event: Any) -> None:
        progress = event.progress
        late = sum(each.numRowsDroppedByWatermark for each in progress.stateOperators)
        if late and any('"marks"' in str(each.endOffset) for each in progress.sources):
            _logger.warning(
                "batch %d of the query %r discarded at least %d rows as late: check the clocks of their devices, or "
                "give withWatermark a longer delay",
                *(progress.batchId, progress.name or str(progress.id), late),
            )


def log_late_rows(spark: SparkSession) -> None:
    """Watch those queries of a session that read a queue."""
    if spark not in _watched:
        _watched.add(spark)
        spark.streams.addListener(_LateRowsLog())
