"""Publishes rows to a queue exactly once.

A producer sorts its rows, numbers them from the batch's id, and publishes them one chunk after the other. The queue
commits a producer's numbers together with its messages, so the highest number tells the next attempt where to resume.
A digest of the rows shifts the numbers, so an attempt with other rows finds that number outside its own range.
"""

import hashlib
import logging
import sqlite3
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import lru_cache, partial
from itertools import islice, takewhile
from typing import Final, NamedTuple

from dep2p.api.control.encoding import encode_headers
from dep2p.api.control.queues import BatchMessage, FindDestinations, NewQueueBatch, PublishedBatch, QueueDestinations
from dep2p.errors import ConfigError, MessageTooLargeError, PartitionMovedError
from dep2p.protocols.queues.admin import DescribeQueue, QueueInfo
from dep2p.protocols.queues.attributes import decode_attributes, encode_options
from dep2p.protocols.queues.names import logical_partition
from dep2p.protocols.queues.operations.offsets import DescribeProducer
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import ConnectorOptions
from dep2p.spark.sorted_rows import SinkRow, SortedRows

_logger = logging.getLogger("dep2p.spark")

_ROW_BITS: Final = 30
_CHUNK_ROWS: Final = 1_024
_CHUNK_BYTES: Final = 196_608

_Cell = str | bytes | bytearray | None


def sink_row(value: _Cell, key: _Cell, headers: Iterable[tuple[str, _Cell]] | None, order: int | None) -> SinkRow:
    """Convert the cells of a row. Raises ``ValueError`` and HeadersTooLargeError."""
    text = _as_text(key) or ""
    if isinstance(text, bytes):
        raise ValueError(f"the key {text!r:.60} is not UTF-8, and a queue's keys are text: convert it with hex()")
    named = header_values(headers)
    encoded = encode_options(key=text, headers=named) if named else b""
    return SinkRow(_checked_partition(text), text, order or 0, value_bytes(value), encoded)


@lru_cache(8_192)
def _checked_partition(key: str) -> int:
    encode_options(key=key)  # the daemon would refuse a long key only after a part of the rows
    return logical_partition(key)


def value_bytes(value: _Cell) -> bytes:
    """Return the body of a row. Raises ``ValueError``."""
    if value is None:
        raise ValueError("a row's value is null, and a message needs a body: filter such rows out, or use coalesce()")
    return value.encode() if isinstance(value, str) else bytes(value)


def header_values(headers: Iterable[tuple[str, _Cell]] | None) -> dict[str, object]:
    """Return the headers of a row. Raises ``ValueError``."""
    named: dict[str, object] = {}
    for name, cell in headers or ():
        if cell is None or name in named:
            fault = "is null" if cell is None else "occurs twice"
            raise ValueError(f"the header {name!r:.60} {fault}, and a message needs one value: drop it with filter()")
        named[name] = _as_text(cell)
    return named


def _as_text(cell: _Cell) -> str | bytes | None:
    if cell is None or isinstance(cell, str):
        return cell
    try:
        return cell.decode()
    except UnicodeDecodeError:
        return bytes(cell)


class _RowNumbering(NamedTuple):
    """A chunk that ends before the position ``turn`` counts from ``early``, and any other from ``late``."""

    early: int
    late: int
    turn: int

    def first(self, done: int, count: int) -> int:
        return (self.early if done + count < self.turn else self.late) + done + 1

    def done(self, last: int, count: int) -> int | None:
        """Return how many rows are published if this is the last number; None if other rows have made it."""
        if self.early < last < self.early + self.turn:
            return last - self.early
        return last - self.late if self.late + max(1, self.turn) <= last <= self.late + count else None


class SinkProducer(NamedTuple):
    """One producer of a query, during one batch."""

    connection: QueueConnection
    options: ConnectorOptions
    name: str
    batch_id: int

    @property
    def publisher(self) -> str:
        """The id by which the queue knows it."""
        return hashlib.sha256(f"spark/{self.name}".encode()).hexdigest()[:32]

    def last_number(self) -> int:
        """Return its last number in this batch, or 0. Raises ConfigError if the queue has a later batch."""
        last = self.connection.ask(DescribeProducer(queue=self.options.queue, publisher=self.publisher)).number
        if last >> _ROW_BITS > self.batch_id:
            raise ConfigError(
                f"the queue {self.options.queue!r} already has batch {last >> _ROW_BITS} of this query, which is now "
                f"at batch {self.batch_id}: its checkpoint was copied or restored. Use the latest checkpoint, or a new "
                "one; a new one also needs a new txnAppId, if you give that"
            )
        return last if last >> _ROW_BITS == self.batch_id else 0

    def publish(self, given: Iterable[SinkRow], *, by_count: bool = False) -> None:
        """Publish the rows that the queue does not have yet.

        ``by_count``: the rows sort alike however they arrive, so only their count is compared with an earlier attempt.
        Raises ConfigError if that attempt had other rows, ``OSError``, and the errors of a publish.
        """
        name = self.options.queue
        queue = self.connection.ask(DescribeQueue(queue=name))
        try:
            with closing(SortedRows()) as rows:
                rows.add(given)
                if rows.body_bytes_max > (limit := queue.options.message_bytes_max):
                    raise MessageTooLargeError(
                        f"a row's value has {rows.body_bytes_max} bytes: the queue {name!r} accepts at most {limit}"
                    )
                self._resume(queue, rows, self._numbering(queue, rows, by_count))
        except sqlite3.OperationalError as error:
            raise OSError(
                f"cannot sort the rows on this machine's disk ({error}): set SQLITE_TMPDIR to a directory with room "
                "for them twice"
            ) from None

    def _numbering(self, queue: QueueInfo, rows: SortedRows, by_count: bool) -> _RowNumbering:
        start, half = self.batch_id << _ROW_BITS, 1 << _ROW_BITS - 1
        if rows.count >= half:
            raise ConfigError(f"a task has {rows.count} rows, and may have {half - 1}: use repartition()")

        def shift(digest: bytes, room: int) -> int:
            return int.from_bytes(hashlib.sha256(digest).digest()) % (room - rows.count)

        if by_count:
            return _RowNumbering(0, start + shift(b"%d" % rows.count, 2 * half), 0)
        keys, long_keys, turn = rows.digests(_chunk_rows(queue), _CHUNK_BYTES)
        return _RowNumbering(start + shift(long_keys, half), start + half + shift(keys, half), turn)

    def _resume(self, queue: QueueInfo, rows: SortedRows, numbering: _RowNumbering) -> None:
        last = self.last_number()
        done = numbering.done(last, rows.count) if last else 0
        if done is None:
            cause = (
                f"the queue {self.options.queue!r} already has rows of batch {self.batch_id} of this query, which had "
                "another number of rows, other keys or another order then: its checkpoint was restored, or the query, "
                "its input or its partitioning has changed"
            )
            if self.options.fail_on_data_loss:
                raise ConfigError(f"{cause}. To publish these rows again, set the sink's failOnDataLoss to false")
            _logger.warning("%s. All its rows are published, so some may repeat", cause)
            self._replace(name=f"{self.name}/{numbering.early + numbering.late}")._resume(queue, rows, numbering)
            return
        publish = _publish_to_shard if queue.shards else _publish
        held: list[SinkRow] = []
        rest = rows.after(done) if done < rows.count else iter(held)
        while done < rows.count:
            messages = [_message(row) for row in _chunk(held, rest, _chunk_rows(queue))]
            count = publish(self.connection, messages, self.publisher, partial(numbering.first, done))
            held += islice(rest, max(0, count - len(held)))  # an earlier attempt may have sent a longer chunk
            del held[:count]
            done += count


def _chunk_rows(queue: QueueInfo) -> int:
    return min(_CHUNK_ROWS, queue.options.items_max)


def _chunk(held: list[SinkRow], rest: Iterator[SinkRow], rows_max: int) -> list[SinkRow]:
    """Fill ``held`` from ``rest``, and return its first chunk. That divides only a key which needs several chunks."""
    count = size = key_start = 0
    while True:
        if count == len(held):
            if (row := next(rest, None)) is None:
                return held[:count]
            held.append(row)
        size += held[count].size_bytes
        if held[count].key != held[key_start].key:
            key_start = count
        if count and (count == rows_max or size > _CHUNK_BYTES):
            return held[: key_start or count]
        count += 1


def _message(row: SinkRow) -> BatchMessage:
    headers = encode_headers(decode_attributes(row.headers).headers) if row.headers else {}
    return BatchMessage(body=b64encode(row.body).decode("ascii"), key=row.key, headers=headers)


def _publish(
    connection: QueueConnection,
    messages: Sequence[BatchMessage],
    publisher: str,
    number_for: Callable[[int], int],
    destination: str = "",
) -> int:
    """Return how many messages the queue has stored. ``number_for`` gives the first number of so many messages."""
    number = number_for(len(messages))
    batch = NewQueueBatch(messages=tuple(messages), publisher=publisher, number=number, destination=destination)
    return len(connection.post("publishes", batch, PublishedBatch).ids)


def _publish_to_shard(
    connection: QueueConnection, messages: Sequence[BatchMessage], publisher: str, number_for: Callable[[int], int]
) -> int:
    """Publish the leading messages that belong to one shard. Only a refusal sends them elsewhere, because after any
    other error the shard may have them."""
    keys, started_s, is_stale = tuple(each.key for each in messages), time.monotonic(), False
    while True:
        wanted = FindDestinations(keys=keys, is_stale=is_stale)
        found = connection.post("destinations", wanted, QueueDestinations).destinations
        count = len(list(takewhile(found[0].__eq__, found)))
        try:
            return _publish(connection, messages[:count], publisher, number_for, found[0])
        except PartitionMovedError as error:
            connection.pause(started_s, error)
            is_stale = True
