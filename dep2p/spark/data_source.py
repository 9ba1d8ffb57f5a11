# mypy: allow-subclassing-any
"""The classes that Spark 4's Python data source API calls."""

import gc
import os
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import (
    DataSource,
    DataSourceArrowWriter,
    DataSourceReader,
    DataSourceStreamArrowWriter,
    DataSourceStreamReader,
    DataSourceStreamWriter,
    DataSourceWriter,
    InputPartition,
    WriterCommitMessage,
)
from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow
from pyspark.sql.types import StructType

from dep2p.errors import ConfigError
from dep2p.spark.batches import HEADERS_TYPE, record_batches, schema_of, task_batches
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import BatchReadOptions, StreamReadOptions, WriteOptions, parse_options, schema_options
from dep2p.spark.planning import batch_tasks
from dep2p.spark.publishing import SinkBatch, discard_batch
from dep2p.spark.sink import Cells, WrittenTask, commit_tasks, find_stage, write_task
from dep2p.spark.stream import QueueStream

_SINK_TYPES: Final = {
    "value": ("string", "binary"),
    "key": ("string", "binary", "void"),
    "headers": (HEADERS_TYPE,),
    "order": ("bigint", "int"),
}
"""The sink's columns, in the order of `Cells`."""

if os.environ.get("SPARK_REUSE_WORKER"):
    # Such a worker collects all garbage after each task and planning step. Walking the modules costs more than a
    # small task does.
    gc.collect()
    gc.freeze()


class QueueDataSource(DataSource):
    """``format("dep2p")``."""

    @classmethod
    def name(cls) -> str:
        return "dep2p"

    def schema(self) -> str:
        return schema_of(schema_options(self.options))

    def reader(self, schema: StructType) -> DataSourceReader:
        self._require_own(schema)
        return _QueueBatchReader(parse_options(BatchReadOptions, self.options))

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:
        self._require_own(schema)
        return _QueueStreamReader(parse_options(StreamReadOptions, self.options))

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        if overwrite:
            raise ConfigError('a queue cannot be overwritten: use mode("append")')
        return _BatchWriter(parse_options(WriteOptions, self.options), schema, uuid.uuid4().hex)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:
        options = parse_options(WriteOptions, self.options)
        if options.txn_app_id:
            raise ConfigError("txnAppId is for batch writes, as in foreachBatch: a stream has its checkpoint instead")
        return _StreamWriter(options, schema, None)

    def _require_own(self, schema: StructType) -> None:
        if ", ".join(f"{each.name} {each.dataType.simpleString()}" for each in schema) != self.schema():
            raise ConfigError("a queue has a fixed schema: leave out schema(), and parse the value with from_json()")


class _QueueBatchReader(DataSourceReader):
    def __init__(self, options: BatchReadOptions) -> None:
        self._options = options

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(each) for each in batch_tasks(self._options)]

    def read(self, partition: InputPartition | None) -> Iterator[pa.RecordBatch]:
        """If there are no partitions, Spark passes None or a partition without a value, depending on its version."""
        if partition is not None and partition.value is not None:
            yield from task_batches(self._options, partition.value)


class _QueueStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    def __init__(self, options: StreamReadOptions) -> None:
        self._stream = QueueStream(options)

    def initialOffset(self) -> Mapping[str, object]:
        return self._stream.initial_offset

    def partitions(self, start: Mapping[str, object], end: Mapping[str, object]) -> list[InputPartition]:
        return [InputPartition(each) for each in self._stream.slices(start, end)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return record_batches(self._stream.options, partition.value)

    def stop(self) -> None:
        self._stream.close()

    def getDefaultReadLimit(self) -> ReadLimit:
        rows_max = self._stream.options.max_offsets_per_trigger
        return ReadMaxRows(rows_max) if rows_max else ReadAllAvailable()

    def reportLatestOffset(self) -> Mapping[str, object] | None:
        return self._stream.latest_offset()

    def prepareForTriggerAvailableNow(self) -> None:
        self._stream.end_here()

    def latestOffset(self, start: Mapping[str, object], limit: ReadLimit) -> Mapping[str, object]:
        return self._stream.next_offset(start, limit.max_rows if isinstance(limit, ReadMaxRows) else None)


@dataclass
class _TaskResult(WriterCommitMessage):
    written: WrittenTask = field(repr=False)


def _note_dir(options: WriteOptions) -> str:
    """A Python sink cannot reach Hadoop's file systems, so the driver's cache stands in for a checkpoint there."""
    if os.path.isdir(checkpoint := options.checkpoint_location.removeprefix("file:")):
        return checkpoint
    return os.path.join(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "dep2p", "sinks")


class _SinkWriter:
    """What the writers of batches and of streams have in common."""

    def __init__(self, options: WriteOptions, schema: StructType, write_id: str | None) -> None:
        """``write_id`` stands for the query's id in a batch write."""
        names = [each.lower() for each in schema.fieldNames()]
        if "value" not in names:
            raise ConfigError(
                "the rows have no column value: make one, as in selectExpr('to_json(struct(*)) AS value')"
            )
        topic = options.topic_column.lower()
        if topic and topic not in names:
            raise ConfigError(f"the rows have no column {topic}, which the option topicColumn names: select it")
        if "order" in names and not (options.queue or options.retain):
            raise ConfigError(
                "the column order is for queues and retained topics: drop it, and sort within partitions, which a "
                "stream can do in foreachBatch"
            )
        types = _SINK_TYPES | {topic: ("string",)}
        for name, column in zip(names, schema, strict=True):
            if name in types and names.count(name) > 1:
                raise ConfigError(f"the rows have several columns {name}: keep one")
            if name in types and (kind := column.dataType.simpleString()) not in types[name]:
                raise ConfigError(f"the column {name} has the type {kind}: cast it to {types[name][0]}")
        self._options = options
        self._write_id = f"app {options.txn_app_id!r}" if options.txn_app_id else write_id
        self._note_dir = _note_dir(options)
        self._has_order = "order" in names
        self._columns = [names.index(each) if each in names else None for each in (*_SINK_TYPES, topic)]
        with closing(QueueConnection(options)) as connection:
            self._daemon = find_stage(connection) if options.queue else None

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        context, query_id, batch_id = TaskContext.get(), self._write_id, self._options.txn_version or 0
        if query_id is None:
            query_id, batch_id = map(context.getLocalProperty, ("sql.streaming.queryId", "streaming.sql.batchId"))
        if not query_id or batch_id is None:
            raise ConfigError("this Spark does not tell tasks their query and batch: use foreachBatch with txnAppId")
        may_return = self._write_id is None or bool(self._options.txn_app_id)
        batch = SinkBatch(query_id, int(batch_id), self._daemon, self._has_order, may_return, self._note_dir)
        cells = (row for each in iterator for row in self._cells(each))
        return _TaskResult(write_task(self._options, batch, cells))

    def _cells(self, rows: pa.RecordBatch) -> Iterable[Cells]:
        value, key, headers, order, topic = (
            [None] * len(rows) if each is None else rows.column(each).to_pylist() for each in self._columns
        )
        pairs = (each and [(header["key"], header["value"]) for header in each] for each in headers)
        return zip(value, key, pairs, order, topic, strict=True)

    def commit(self, messages: Sequence[_TaskResult], batchId: int = 0) -> None:
        commit_tasks(self._options, [each.written for each in messages])

    def abort(self, messages: Sequence[_TaskResult | None], batchId: int = 0) -> None:
        if self._daemon and (finished := next(filter(None, messages), None)):
            discard_batch(self._options, finished.written.batch)


class _BatchWriter(_SinkWriter, DataSourceArrowWriter):
    pass


class _StreamWriter(_SinkWriter, DataSourceStreamArrowWriter):
    pass
