"""Reads a slice of a queue on an executor, as Arrow batches with the columns of Spark's Kafka source."""

from collections.abc import Iterator
from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from dep2p.errors import ProtocolError
from dep2p.gossipsub.chained_headers import origin_in
from dep2p.protocols.mqtt.topics import mqtt_name
from dep2p.protocols.queues.attributes import (
    CAPTURE_HEADERS,
    CAPTURED_HEADER,
    SENDER_HEADER,
    readable_attributes,
    repaired_us,
)
from dep2p.protocols.queues.operations.offsets import FindOffsets, MessageColumns, ReadColumns
from dep2p.protocols.queues.range_set import Ranges
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import BatchReadOptions, SourceOptions
from dep2p.spark.planning import BatchTask, LogSlice, present_slices, report_loss

HEADERS_TYPE: Final = "array<struct<key:string,value:binary>>"
_HEADERS: Final = pa.list_(pa.field("element", pa.struct([("key", pa.string()), ("value", pa.binary())])))
_LOG_APPEND_TIME: Final = 1
"""Kafka's ``timestampType`` of a time that the broker has set."""


class _RowLabels(NamedTuple):
    """The values that a row takes from its message's attributes."""

    key: str | None
    topic: str | None
    sender: str | None
    first_stored_us: int | None
    headers: list[tuple[str, bytes | None]]


def schema_of(options: SourceOptions) -> str:
    """Return the schema of the rows."""
    schema = (
        "key binary, value binary, topic string, partition int, offset bigint, timestamp timestamp, timestampType int, "
        "sender string"
    )
    if options.include_headers:
        schema += f", headers {HEADERS_TYPE}"
    if options.include_origin:
        schema += ", publishedAt timestamp, clientId string"
    return schema


def task_batches(options: BatchReadOptions, task: BatchTask) -> Iterator[pa.RecordBatch]:
    """Yield the rows that a task of a batch read has at this moment."""
    for part in present_slices(options, task):
        yield from record_batches(options, part)


def pages(connection: QueueConnection, request: ReadColumns) -> Iterator[MessageColumns]:
    """Yield all pages of a range. Raises ProtocolError, and the errors of a call to the queue."""
    while request.after < request.until.offset:
        page = connection.ask(request)
        if page.after <= request.after:
            raise ProtocolError("the answer to 'columns' is malformed: it ends before it starts")
        yield page
        request = msgspec.structs.replace(request, after=page.after)


def record_batches(options: SourceOptions, part: LogSlice) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a slice. Raises as `report_loss` if some are missing."""
    missing, repeats = part.count, Ranges(part.repeats)
    request = ReadColumns(
        queue=options.queue,
        partition=part.partition,
        after=part.after,
        until=part.until,
        signed_headers=options.include_origin,
    )
    with closing(QueueConnection(msgspec.structs.replace(options, peer=part.peer or options.peer))) as connection:
        for page in pages(connection, request):
            missing -= page.count
            if page.sealed:
                cause = f"the daemon cannot decrypt {len(page.sealed)} messages. Read through a member that has the key"
                report_loss(options, part.partition, cause)
            if page.offsets:
                rows = _batch(options, part.partition, page)
                if repeats:
                    rows = rows.filter(pa.array([at not in repeats for at in rows["offset"].to_pylist()], pa.bool_()))
                yield rows
        if missing and (options.reads_what_remains or part.reads_what_remains):
            first = connection.ask(FindOffsets(queue=options.queue, partition=part.partition)).until
            if first.log == part.until.log and first.offset > part.after:
                return
    if missing:
        cause = (
            f"{missing} messages between the offsets {part.after + 1} and {part.until.offset} are damaged, or were "
            "removed while the batch ran. See `dep2p check`, and the retention in `dep2p queue info`"
        )
        report_loss(options, part.partition, cause)


def _batch(options: SourceOptions, partition: int, page: MessageColumns) -> pa.RecordBatch:
    rows = len(page.offsets) // 8

    def column(kind: pa.DataType, *buffers: bytes) -> pa.Array:
        array = pa.Array.from_buffers(kind, rows, [None, *map(pa.py_buffer, buffers)])
        array.validate(full=True)  # the buffers may come from another member
        return array

    indexes = column(pa.int64(), page.attribute_indexes)
    labels = [_labels(*each, options.mqtt_topics) for each in zip(page.attributes, page.from_others, strict=True)]
    keys, topics, senders, first_stored, headers = zip(*labels, strict=True)
    times = pa.array(first_stored, pa.int64()).take(indexes).fill_null(column(pa.int64(), page.published_us))
    columns = {
        "key": pa.array(keys, pa.binary()).take(indexes),
        "value": column(pa.large_binary(), page.body_bounds, page.bodies).cast(pa.binary()),
        "topic": pa.array(topics, pa.string()).fill_null(options.queue).take(indexes),
        "partition": pa.repeat(pa.scalar(partition, pa.int32()), rows),
        "offset": column(pa.int64(), page.offsets),
        "timestamp": times.cast(pa.timestamp("us", "UTC")),
        "timestampType": pa.repeat(pa.scalar(_LOG_APPEND_TIME, pa.int32()), rows),
        "sender": pa.array(senders, pa.string()).take(indexes),
    }
    if options.include_headers:
        columns["headers"] = pa.array(headers, _HEADERS).take(indexes)
    if options.include_origin:
        signed_headers = column(pa.large_binary(), page.signed_header_bounds, page.signed_headers)
        is_captured = columns["sender"].is_valid()
        columns |= _origins(pc.if_else(is_captured, signed_headers, b""), columns["timestamp"])
    batch, sealed = pa.RecordBatch.from_pydict(columns), set(page.sealed)
    return batch.filter(pa.array([row not in sealed for row in range(rows)])) if sealed else batch


def _origins(signed_headers: pa.Array, stored_at: pa.Array) -> dict[str, pa.Array]:
    """Return the columns of ``includeOrigin``. A message without a signed time has the time at which it was stored."""
    distinct = signed_headers.dictionary_encode()
    times_us: list[int | None] = []
    clients: list[str | None] = []
    for encoded in distinct.dictionary.to_pylist():
        try:
            at_us, client = origin_in(encoded)
        except ProtocolError:
            at_us = client = None
        times_us.append(at_us)
        clients.append(client if isinstance(client, str) else None)
    return {
        "publishedAt": pa.array(times_us, stored_at.type).take(distinct.indices).fill_null(stored_at),
        "clientId": pa.array(clients, pa.string()).take(distinct.indices),
    }


@lru_cache(8_192)
def _labels(raw: bytes, is_from_member: bool, mqtt_topics: bool) -> _RowLabels:
    """A member that puts a message into the queue could name any topic and sender, so its message has neither."""
    attributes = readable_attributes(raw)
    key, sender = attributes.key or None, attributes.headers.get(SENDER_HEADER)
    headers = [(name, _header(value)) for name, value in attributes.headers.items() if name not in CAPTURE_HEADERS]
    if is_from_member or CAPTURED_HEADER not in attributes.headers or not isinstance(sender, str):
        return _RowLabels(key, None, None, None, headers)
    topic = mqtt_name(key) if key and mqtt_topics else key
    return _RowLabels(key, topic, sender, repaired_us(raw) or None, headers)


def _header(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    try:
        return msgspec.json.encode(value)
    except TypeError:  # CBOR has values that JSON lacks
        return str(value).encode()
