"""The Spark job of `bench.spark.readings`: ``python -m bench.spark.readings_job ROOT MASTER BATCH_ROWS``.

Each input line ``FORMAT NAME`` runs the query to its end, and is answered with one line.
"""

import sys
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as sql

from bench.spark.readings import FILES_PER_BATCH, WINDOW_S
from dep2p.spark import register
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session


def _run(spark: SparkSession, root: Path, batch_rows: int, side: str, name: str) -> None:
    daemon, fields = {"dataDir": str(root / "0"), "realm": "team"}, "at long, celsius double"
    if side == "dep2p":
        readings = (
            spark.readStream.format("dep2p")
            .option("minPartitions", FILES_PER_BATCH)
            .load(queue="readings", startingOffsets="earliest", maxOffsetsPerTrigger=batch_rows, **daemon)
            .select("topic", sql.from_json(sql.col("value").cast("string"), fields).alias("reading"))
            .select("topic", "reading.*")
        )
    else:
        files = spark.readStream.option("maxFilesPerTrigger", FILES_PER_BATCH)
        readings = files.json(str(root / "json"), f"topic string, {fields}")
    averages = (
        readings.withColumn("time", sql.timestamp_seconds("at"))
        .withWatermark("time", "0 seconds")
        .groupBy("topic", sql.window("time", f"{WINDOW_S} seconds"))
        .agg(sql.count("*").alias("count"), sql.avg("celsius").alias("celsius"))
        .selectExpr("topic AS key", "to_json(struct(unix_seconds(window.start) AS at, count, celsius)) AS value")
    )
    place = {"queue": name, **daemon} if side == "dep2p" else {"path": str(root / name / "out")}
    writer = averages.writeStream.format(side).trigger(availableNow=True)
    writer.start(checkpointLocation=str(root / name), **place).awaitTermination()


def main(root: str, master: str, batch_rows: str) -> None:
    """Run the queries that standard input names."""
    conf = {"spark.cores.max": "2", "spark.scheduler.minRegisteredResourcesRatio": "1"}
    spark = open_session(SparkOptions(master, memory="2g", shuffle_partitions=2, quick=False, conf=conf))
    register(spark)
    sessions = {"dep2p": spark, "json": spark.newSession()}  # the peer must not pay for the connector's listener
    for side, name in map(str.split, sys.stdin):
        _run(sessions[side], Path(root), int(batch_rows), side, name)
        print("done", flush=True)
    close_session(spark)


if __name__ == "__main__":
    main(*sys.argv[1:])
