"""Queues and captured topics as a source and a sink of Apache Spark. See docs/howto/spark.md."""

from importlib.util import find_spec

lazy from pyspark.sql import DataFrame, SparkSession

from dep2p.errors import ConfigError
lazy from dep2p.spark.data_source import QueueDataSource
lazy from dep2p.spark.late_rows import log_late_rows
lazy from dep2p.spark.options import BatchReadOptions, parse_options
lazy from dep2p.spark.planning import batch_tasks

__all__ = ["read", "register"]


def register(spark: "SparkSession") -> None:
    """Add ``format("dep2p")`` to a session. Raises ConfigError before Spark 4.3, or if pyarrow is missing."""
    if tuple(map(int, spark.version.split(".")[:2])) < (4, 3):
        raise ConfigError(f'format("dep2p") needs Spark 4.3, and this is Spark {spark.version}: upgrade it')
    _require_arrow()
    spark.dataSource.register(QueueDataSource)
    log_late_rows(spark)


def read(spark: "SparkSession", **options: object) -> "DataFrame":
    """Return the messages that a queue stores, with the options and columns of ``spark.read.format("dep2p")``.

    It needs no `register`. Raises ConfigError for a wrong option, and the errors of a call to the queue.
    """
    _require_arrow()
    from dep2p.spark.batches import schema_of, task_batches

    chosen = parse_options(BatchReadOptions, options)
    slices = batch_tasks(chosen)
    return spark.range(len(slices), numPartitions=max(1, len(slices))).mapInArrow(
        lambda tasks: (
            batch for each in tasks for index in each["id"].to_pylist() for batch in task_batches(chosen, slices[index])
        ),
        schema_of(chosen),
    )


def _require_arrow() -> None:
    if find_spec("pyarrow") is None:
        raise ConfigError("Spark needs pyarrow to read and write queues: pip install pyarrow")
