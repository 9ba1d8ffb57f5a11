# mypy: allow-subclassing-any
"""Logs the rows that a watermark discards, which Spark only counts in a query's progress."""

import atexit
import json
import logging
from contextlib import suppress
from functools import cached_property
from typing import Any, Final
from weakref import WeakSet

from pyspark.sql import SparkSession
from pyspark.sql.streaming.listener import JStreamingQueryListener, StreamingQueryListener

_logger = logging.getLogger("dep2p.spark")
_LAST_EVENTS_MS: Final = 10_000
_watched = WeakSet[SparkSession]()


class _LateRowsLog(StreamingQueryListener):
    def onQueryStarted(self, event: object) -> None:
        pass

    def onQueryTerminated(self, event: object) -> None:
        pass

    def onQueryProgress(self, event: Any) -> None:
        _log_progress(event.progress.json)

    @cached_property
    def _jlistener(self) -> object:
        """PySpark's own adapter fetches each field of a progress from the JVM, which takes hundreds of calls."""
        from pyspark import SparkContext  # a client of Spark Connect lacks it

        jvm: Any = SparkContext._jvm
        return jvm.PythonStreamingQueryListenerWrapper(_JsonAdapter(self))


class _JsonAdapter(JStreamingQueryListener):
    def onQueryProgress(self, jevent: Any) -> None:
        _log_progress(jevent.progress().json())


def _log_progress(text: str) -> None:
    try:
        progress = json.loads(text)
    except RecursionError:  # the offsets of other sources may be any JSON
        return
    late = sum(each["numRowsDroppedByWatermark"] for each in progress["stateOperators"])
    if late and any("'marks'" in str(each["endOffset"]) for each in progress["sources"]):
        _logger.warning(
            "batch %d of the query %r discarded at least %d rows as late: check the clocks of their devices, or give "
            "withWatermark a longer delay",
            *(progress["batchId"], progress["name"] or progress["id"], late),
        )


@atexit.register
def _await_last_events() -> None:
    """Without this, a script that ends with its query misses the last batch, and Spark prints stack traces."""
    for spark in list[Any](_watched):
        with suppress(Exception):  # the session has stopped, or it uses Spark Connect and has no such bus
            spark.sparkContext._jsc.sc().listenerBus().waitUntilEmpty(_LAST_EVENTS_MS)


def log_late_rows(spark: SparkSession) -> None:
    """Watch those queries of a session that read a queue."""
    if spark not in _watched:
        _watched.add(spark)
        spark.streams.addListener(_LateRowsLog())
