"""Traces as Spark DataFrames. docs/reference/traces.md lists the columns.

``path`` is a trace table, as a directory or URL: the ``--out`` of ``dep2p trace pipeline``, or a ``--silver`` of
``dep2p trace analyze``. Each function raises `InputError` when there is none. Example::

    create_views(spark, "report")
    spark.sql("SELECT topic, percentile(latency_ms, 0.99) FROM deliveries GROUP BY topic").show()
"""

from pathlib import Path

from pyspark.sql import DataFrame, SparkSession

from dep2p.base.files.home_paths import home_place
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.runtime.java import executor_home, find_java
from dep2p.spark_analytics.runtime.session import open_session
from dep2p.spark_analytics.table import views
from dep2p.spark_analytics.table.scan import TraceTable

__all__ = [
    "InputError",
    "SparkEngine",
    "create_views",
    "deliveries",
    "events",
    "executor_home",
    "find_java",
    "mesh_links",
    "open_session",
    "queue_messages",
    "requests",
]


def events(spark: SparkSession, path: str | Path, *, streaming: bool = False, correct_clocks: bool = True) -> DataFrame:
    """Return one row for each event. A filter on ``date`` reads only the files of those dates.

    With ``streaming``, return a stream of all events in the table and of those that a pipeline adds later. The stream
    uses the clock corrections and names that the table has at this call.
    """
    options = AnalysisOptions(correct_clocks=correct_clocks)
    return views.events(TraceTable.open(spark, home_place(path), options, streaming=streaming))


def deliveries(
    spark: SparkSession, path: str | Path, *, settle_s: float = 3.0, correct_clocks: bool = True
) -> DataFrame:
    """Return one row for each published message and each node that was due to get it, or got it.

    A message is due at a node that is subscribed from the publish until ``settle_s`` seconds later.
    """
    options = AnalysisOptions(settle_s=settle_s, correct_clocks=correct_clocks)
    return views.deliveries(TraceTable.open(spark, home_place(path), options))


def mesh_links(spark: SparkSession, path: str | Path, *, correct_clocks: bool = True) -> DataFrame:
    """Return one row for each period in which a peer was in a node's mesh."""
    return views.mesh_links(TraceTable.open(spark, home_place(path), AnalysisOptions(correct_clocks=correct_clocks)))


def requests(spark: SparkSession, path: str | Path, *, correct_clocks: bool = True) -> DataFrame:
    """Return one row for each request at the caller (``side = 'out'``), and one at the handler (``'in'``)."""
    return views.requests(TraceTable.open(spark, home_place(path), AnalysisOptions(correct_clocks=correct_clocks)))


def queue_messages(spark: SparkSession, path: str | Path, *, correct_clocks: bool = True) -> DataFrame:
    """Return one row for each queued message and channel, with its latest state."""
    return views.queue_messages(
        TraceTable.open(spark, home_place(path), AnalysisOptions(correct_clocks=correct_clocks))
    )


def create_views(spark: SparkSession, path: str | Path, *, settle_s: float = 3.0, correct_clocks: bool = True) -> None:
    """Register ``events`` and the four views as temporary views for ``spark.sql``. Call it again to see new events."""
    table = TraceTable.open(spark, home_place(path), AnalysisOptions(settle_s=settle_s, correct_clocks=correct_clocks))
    for name in views.VIEWS:
        views.view(table, name).createOrReplaceTempView(name)
