"""A Structured Streaming query from a queue to a Delta table.

Each batch is one commit, which has the batch's files and the position after it. A run starts at the table's position
with a new checkpoint, so the table is the only state, and each message enters it once.
"""

import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct
from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, SparkSession

from dep2p.base.files.bounded_files import read_text
from dep2p.errors import ConfigError
from dep2p.protocols.queues.operations.offsets import ReadMark
from dep2p.spark import register
from dep2p.spark.landing.files import WRITTEN_SCHEMA, WrittenFile, write_files
from dep2p.spark.landing.rows import table_rows
from dep2p.spark.landing.table import ReadingsTable
from dep2p.spark.options import StreamReadOptions, parse_options
from dep2p.spark.planning import ReadPlanner
from dep2p.spark.stream import marks_in

_OFFSETS_BYTES_MAX: Final = 256 << 20
"""An offset grows with the number of a capture's authors."""


class LandedBatch(Struct, frozen=True):
    """The progress after a commit."""

    version: int
    rows: int
    malformed: int
    behind: int
    """The messages that were waiting behind the batch when it began."""
    duration_s: float


def land(
    spark: SparkSession,
    source: Mapping[str, object],
    table: ReadingsTable,
    schema: str,
    every_s: float | None,
    on_batch: Callable[[LandedBatch], None],
) -> None:
    """Run the query. ``source`` has the options of the read. With ``every_s`` None, return at the queue's end."""
    if tuple(map(int, spark.version.split(".")[:2])) < (4, 2):
        raise ConfigError(f"this job needs Spark 4.2, and this is Spark {spark.version}: upgrade it")
    register(spark)
    reader = spark.readStream.format("dep2p").options(**source, includeOrigin=True, includeHeaders=True)
    if table.position is not None:
        reader = reader.option("startingPosition", table.position)
    rows = table_rows(reader.load(), schema)
    table.prepare(rows.schema.json())
    errors: list[Exception] = []

    def save(batch: DataFrame, batch_id: int) -> None:
        started_s = time.monotonic()
        # Spark logs the end of a batch before it runs it. The last line is the offset of the only source.
        position = read_text(Path(checkpoint, "offsets", str(batch_id)), _OFFSETS_BYTES_MAX).splitlines()[-1]
        marks = marks_in(position)
        try:
            files = write_batch(batch, table)
            if files or table.position is None or marks != marks_in(table.position):
                version = table.append(files, position)
                count, malformed = sum(each.rows for each in files), sum(each.malformed for each in files)
                behind = sum(mark.ahead for mark in marks)
                on_batch(LandedBatch(version, count, malformed, behind, time.monotonic() - started_s))
                _report_position(source, marks)
                table.tidy({each.date for each in files})
        except Exception as error:
            errors.append(error)  # Spark would give it back as the text of a traceback
            raise

    trigger = {"availableNow": True} if every_s is None else {"processingTime": f"{every_s:.3f} seconds"}
    with tempfile.TemporaryDirectory(prefix="dep2p-land-") as checkpoint:
        query = rows.writeStream.foreachBatch(save).trigger(**trigger).start(checkpointLocation=f"file:{checkpoint}")
        try:
            query.awaitTermination()
        except StreamingQueryException as error:
            raise errors[0] if errors else error from None
        finally:
            query.stop()


def _report_position(source: Mapping[str, object], marks: list[ReadMark]) -> None:
    """Tell the queue of a commit. The source would do so only at the next trigger, which may never come."""
    options = parse_options(StreamReadOptions, source)
    if options.group_id:
        with closing(ReadPlanner(options, is_first=False)) as planner:
            planner.report_position(options.group_id, options.group_timeout_ms, marks)


def write_batch(batch: DataFrame, table: ReadingsTable) -> list[WrittenFile]:
    """Have the executors write the files of a batch. Only their names and statistics come to the driver."""
    return [WrittenFile(*row) for row in batch.mapInArrow(partial(write_files, table.place), WRITTEN_SCHEMA).collect()]
