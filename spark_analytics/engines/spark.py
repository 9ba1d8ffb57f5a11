"""The engine on Spark: its tasks run the kernels, and its shuffle carries their tables."""

import contextlib
import math
import os
import queue
import shutil
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Final

import pyarrow as pa
from pyspark import cloudpickle
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from dep2p.base.system import files as system_files
from dep2p.spark_analytics import kernels
from dep2p.spark_analytics.engines import compact, fetch, merge
from dep2p.spark_analytics.engines.compact import WRITTEN_DDL, finisher, foreign_in, foreign_of, scratch_of, writer
from dep2p.spark_analytics.engines.interface import FileStream, WriteBatch
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.pieces import PIECE_DDL, read_pieces
from dep2p.spark_analytics.engines.spark_input import RawFiles, TraceSource, task_slots
from dep2p.spark_analytics.engines.staging import staged
from dep2p.spark_analytics.ingest import dates, decode, keys, screen
from dep2p.spark_analytics.ingest.decode import decoder, local_path
from dep2p.spark_analytics.ingest.silver import (
    SILVER_GLOB,
    is_local,
    layout,
    pattern_of,
    place_url,
    silver_ddl,
    silver_files,
)
from dep2p.spark_analytics.kernels.exchange import DDL, map_stage, packed, reduce_stage, unpacked
from dep2p.spark_analytics.kernels.partials import Tables, merged
from dep2p.spark_analytics.kernels.stages import FAN_IN, SURVEY_VERSION, SilverPass, location_of, survey_path
from dep2p.traces import merged as merged_pieces
from dep2p.traces import places as stores

MERGED_HERE_MAX: Final = 8
"""Tasks whose partial results the driver merges itself. Workers merge the results of more, in a tree."""
_SHIPPED: Final = (compact, dates, decode, fetch, keys, screen, kernels, merge, merged_pieces, stores, system_files)
_TRIGGER_S: Final = 0.5


class SparkEngine:
    """Computes in a Spark session: on this machine, on a cluster, or over Spark Connect. Raises what Spark raises."""

    name: str = "spark"

    def __init__(self, session: SparkSession, snapshots: Mapping[str, Sequence[str]] | None = None) -> None:
        """``snapshots``: the files of each place that is a Delta table behind a URL."""
        self._snapshots = snapshots or {}
        self.session = session
        self._source = TraceSource(session)
        self._unsurveyed: set[str] = set()
        # Each job carries these modules, so that a cluster needs no dep2p on its nodes.
        for module in _SHIPPED:
            cloudpickle.register_pickle_by_value(module)

    def describe(self) -> str:
        """Name the engine for the readers of a report."""
        return f"Spark {self.session.version}"

    def sizes(self, places: Sequence[str]) -> dict[str, int]:
        """List the trace files in these directories or URLs, with their sizes."""
        return self._source.sizes(places)

    def store_of(self, place: str) -> stores.S3Place | None:
        """Return the store at a URL if workers read it with pyarrow."""
        return self._source.store_of(place)

    def compact(self, places: Sequence[str], silver: str) -> None:
        """Write silver of the trace files in these directories or URLs."""
        write_silver(raw_files(self.session, places), silver)
        self._unsurveyed.add(silver)

    def run(self, silver: Sequence[str], work: SilverPass) -> Tables:
        """Run a pass as one query.

        Workers cannot store surveys behind a URL. So the engine that wrote such a table stores its first survey there,
        and later queries need not read all events.
        """
        if not work.is_survey or len(silver) != 1 or is_local(silver[0]):
            return self._computed(silver, work)
        stored = f"{silver[0].rstrip('/')}/_survey/{SURVEY_VERSION}-{work.rows_max}"
        if silver[0] not in self._unsurveyed:
            with contextlib.suppress(AnalysisException):  # there is none
                if tables := dict(unpacked(self.session.read.schema(DDL).parquet(stored).toArrow().to_batches())):
                    return tables
            return self._computed(silver, work)
        tables = self._computed(silver, work)
        batches = packed(((0, name, table) for name, table in tables.items()), sys.maxsize)
        rows = [tuple(row.values()) for batch in batches for row in batch.to_pylist()]
        self.session.createDataFrame(rows, DDL).coalesce(1).write.mode("overwrite").parquet(stored)
        self._unsurveyed.remove(silver[0])
        return tables

    def _computed(self, silver: Sequence[str], work: SilverPass) -> Tables:
        local = all(map(is_local, silver))
        if local and all(map(os.path.isdir, silver)):
            paths = silver_files(silver)
        else:
            paths = [local_path(row["path"]) for row in self._files(silver).select("path").collect()]
        splits = work.chosen(paths)
        if not splits:
            return {}
        if (
            work.is_survey
            and local
            and len(splits) <= MERGED_HERE_MAX
            and all(os.path.exists(survey_path(path)) for path in paths)
        ):
            return LocalEngine().run(silver, work)  # a job would only carry the stored tables here
        slots = task_slots(self.session)
        partitions = max(work.partitions, min(len(splits), slots))
        if local:
            tasks = min(len(splits), 4 * slots)
            given = self.session.range(0, len(splits), 1, tasks)
        else:
            tasks = len(splits)
            name = F.substring_index(F.substring_index("path", "/", -1), ".", 1)
            number = F.when(name == location_of(paths[0]).split, 0).otherwise(1 + F.crc32(name) % tasks)
            given = self._files(silver).select(number.alias("id"), "path", "content").repartition(tasks, name)
        rows = given.mapInArrow(map_stage(work, partitions, splits if local else None), DDL)
        if work.reducer is not None:
            tasks = partitions
            rows = rows.repartitionById(partitions, "partition").mapInArrow(reduce_stage(work), DDL)
        while tasks > MERGED_HERE_MAX:
            tasks = math.ceil(tasks / FAN_IN)
            rows = rows.withColumn("partition", F.spark_partition_id() % tasks)
            rows = rows.repartitionById(tasks, "partition").mapInArrow(reduce_stage(work), DDL)
        return merged(unpacked(rows.toArrow().to_batches()), work.rows_max)

    def each(self, call: Callable[[Sequence[str]], str], tasks: Sequence[Sequence[str]]) -> list[str]:
        """Call a kernel in a task for each list of files."""

        def run(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            for batch in batches:
                yield pa.record_batch({"file": [call(tasks[number]) for number in batch["id"].to_pylist()]})

        numbers = self.session.range(0, len(tasks), 1, max(1, len(tasks)))
        return [row["file"] for row in numbers.mapInArrow(run, WRITTEN_DDL).collect()] if tasks else []

    @contextlib.contextmanager
    def follow(self, stream: FileStream) -> Generator[WriteBatch]:
        """Run a Structured Streaming query whose source is the lists of new files: a micro-batch for each list.

        Spark's own source of trace files would read each path only once, so it would miss whatever is added to a file.
        """
        done: queue.SimpleQueue[int] = queue.SimpleQueue()
        stopping = threading.Event()

        def write(rows: DataFrame, _: int) -> None:
            (number,) = (int(name) for name in os.listdir(stream.pending) if name.isdecimal())
            files = self._source.of_pieces(rows, read_pieces(stream.pending / str(number)))
            try:
                write_silver(files, stream.batch_place(number))
                done.put(number)
            except Exception:
                if not stopping.is_set():  # else the stop cancelled the job, and Spark would print pages about it
                    raise

        def write_batch(number: int) -> None:
            while query.isActive:
                with contextlib.suppress(queue.Empty):
                    if done.get(timeout=_TRIGGER_S) == number:
                        return
            query.awaitTermination()  # raises the reason
            raise OSError("the streaming query was stopped")

        # The ledger knows what is pending. Spark's log starts empty, so neither a crash nor an upgrade can spoil it.
        checkpoint = stream.checkpoint / "spark"
        shutil.rmtree(checkpoint, ignore_errors=True)
        lists = self.session.readStream.schema(PIECE_DDL).json(pattern_of(str(stream.pending)))
        sink = lists.writeStream.foreachBatch(write).option("checkpointLocation", place_url(str(checkpoint)))
        query = sink.queryName("dep2p-traces").trigger(processingTime=f"{_TRIGGER_S} seconds").start()
        try:
            yield write_batch
        finally:
            stopping.set()
            query.stop()

    def _files(self, silver: Sequence[str]) -> DataFrame:
        reader = self.session.read.format("binaryFile").options(pathGlobFilter=SILVER_GLOB, recursiveFileLookup="true")
        return reader.load([pattern_of(path) for place in silver for path in self._snapshots.get(place, [place])])


def raw_files(spark: SparkSession, places: Sequence[str]) -> RawFiles:
    """Return the trace files in these directories or URLs, for `write_silver`."""
    return TraceSource(spark).of_places(places)


def write_silver(files: RawFiles, place: str) -> None:
    """Decode trace files and write (or replace) silver below ``place``, a directory for each part. One pass.

    Raises what Spark raises, ``FileExistsError`` when there is something else, and ``OSError`` when workers do not
    share a local place.
    """
    foreign = foreign_in(os.path.abspath(place)) if is_local(place) else _foreign_behind(files.rows.sparkSession, place)
    if foreign:
        raise FileExistsError(foreign)
    if not is_local(place):
        silver = files.decoded(decoder(layout()), silver_ddl())
        # A session whose mode is ``dynamic`` would keep the other dates and the survey of the earlier table.
        output = silver.write.mode("overwrite").options(compression="zstd", partitionOverwriteMode="static")
        with staged(files.rows.sparkSession, place) as url:
            output.partitionBy("part", "date").parquet(url)
        return
    place = os.path.abspath(place)
    scratch = scratch_of(place)
    try:
        written = {row["file"] for row in files.decoded(writer(layout(), scratch), WRITTEN_DDL).collect()}
        finish = files.rows.sparkSession.range(0, 1, 1, 1).mapInArrow(finisher(scratch, place, written), WRITTEN_DDL)
        missing = written - {row["file"] for row in finish.collect()}
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    if missing:
        raise OSError(
            f"workers wrote {len(missing)} files below {place} that others cannot see: use a location that all "
            "workers share"
        )


def _foreign_behind(spark: SparkSession, place: str) -> str:
    """`foreign_in` of a URL: Spark lists its files, and would remove them all."""
    there = spark.read.format("binaryFile").option("recursiveFileLookup", "true")
    try:
        paths = there.load(place).select("path").where(~F.col("path").rlike(r"/part=\w+/(date=[\d-]+/)?[^/]*$"))
        return foreign_of(place, [row["path"] for row in paths.limit(4).collect()])
    except AnalysisException as error:
        if error.getCondition() == "PATH_NOT_FOUND":
            return ""
        raise
