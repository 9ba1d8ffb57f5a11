"""The rows that the tasks of a job have staged for one batch: sorts them on disk, and publishes them exactly once.

Rows are numbered in their sorted order. A queue commits a publisher's numbers together with its messages, so the
highest number tells where to resume. All calls block.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Final, NamedTuple, Protocol

import msgspec

from dep2p.control.queues import STAGED_ROWS_MAX, CommitStage, StageRows
from dep2p.errors import MessageTooLargeError, PartitionMovedError, QueueFullError, QueueMessageNotFoundError
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, DescribeQueue
from dep2p.protocols.queues.attributes import decode_attributes, encode_options
from dep2p.protocols.queues.names import logical_partition
from dep2p.protocols.queues.operations.offsets import DescribeProducer
from dep2p.protocols.queues.wire.frames import WireMessage

_CHUNK_ROWS: Final = 1_024
_CHUNK_BYTES: Final = 196_608
_Order = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_ROWS: Final = msgspec.msgpack.Decoder(
    Annotated[list[tuple[_Order, bytes, bytes]], msgspec.Meta(max_length=STAGED_ROWS_MAX)]
)
_TABLES: Final = """
PRAGMA secure_delete = FAST;
PRAGMA synchronous = NORMAL;
BEGIN;
CREATE TABLE IF NOT EXISTS rows (task, number, part, key, rank, attributes, body, UNIQUE (task, number));
CREATE TABLE IF NOT EXISTS sorted (position INTEGER PRIMARY KEY, row);
CREATE TABLE IF NOT EXISTS sorted_for (publisher, after, tasks, queue);
"""
_SORT: Final = """
INSERT INTO sorted (row) SELECT rows.rowid FROM json_each(:tasks) AS tasks CROSS JOIN rows ON task = tasks.key
ORDER BY part, rows.key, rank,
    CASE WHEN :by_value OR rows.key = '' THEN body END, CASE WHEN :by_value OR rows.key = '' THEN attributes END,
    tasks.id, number
"""
"""The rows of a shard are adjacent. Rows without a key have no order to keep, so they sort alike in each attempt."""


class _Asking(Protocol):
    def __call__[R: AdminReply](self, request: AdminRequest[R], /) -> R: ...


class StageTarget(NamedTuple):
    """A queue, with blocking forms of its broker's ``ask``, ``destinations`` and ``publish_sequenced``."""

    queue: str
    ask: _Asking
    destinations: Callable[[Sequence[WireMessage], bool], Sequence[str]]
    publish: Callable[[Sequence[WireMessage], tuple[bytes, int], str], Sequence[object]]


@lru_cache(1_024)
def _placed(raw: bytes) -> tuple[int, str, bytes]:
    given = decode_attributes(raw)
    return logical_partition(given.key), given.key, encode_options(key=given.key, headers=given.headers)


class StagedRows:
    """A SQLite file, or a temporary one without a path. Its methods raise ``sqlite3.Error``."""

    def __init__(self, path: Path | None) -> None:
        self._database = sqlite3.connect(path or "")
        self._database.executescript(_TABLES)

    def close(self) -> None:
        """Close the file."""
        self._database.close()

    def begun_queue(self) -> str:
        """Return the queue if some rows may be published, so that only this file can tell which remain; else ""."""
        return str(next(self._database.execute("SELECT queue FROM sorted_for"), [""])[0])

    def add(self, call: StageRows) -> None:
        """Store rows, unless they are there. Raises ``ValueError`` and ProtocolError if they are malformed."""
        rows = enumerate(_ROWS.decode(call.rows), call.first)
        with self._database:
            self._database.executemany(
                "INSERT OR IGNORE INTO rows (task, number, rank, body, part, key, attributes) VALUES (?,?,?,?,?,?,?)",
                [(call.task, number, order, body, *_placed(raw)) for number, (order, raw, body) in rows],
            )

    def publish(self, call: CommitStage, target: StageTarget) -> Iterator[int]:
        """Publish what the queue lacks, and yield how many rows it has after each step.

        Yields nothing if it is unknown which rows the queue has. Raises the errors of a publish.
        """
        count, publisher = sum(call.tasks.values()), bytes.fromhex(call.publisher)
        queue = target.ask(DescribeQueue(queue=target.queue))
        done = max(0, target.ask(DescribeProducer(queue=target.queue, publisher=call.publisher)).number - call.after)
        if done == count:
            yield done
        if done >= count or not self._sort(call, done, target.queue, queue.options.message_bytes_max):
            return
        rows_max = most = min(_CHUNK_ROWS, queue.options.items_max)
        while done < count:
            messages, place = self._chunk(done, rows_max), ""
            if queue.shards:
                places = target.destinations(messages, False)
                messages, place = messages[: len(list(takewhile(places[0].__eq__, places)))], places[0]
            try:
                done += len(target.publish(messages, (publisher, call.after + done + 1), place))
            except PartitionMovedError:  # after any other error, this shard may have the messages
                target.destinations(messages, True)
                raise
            except QueueFullError:  # a queue that holds delayed messages may never have room for all at once
                if len(messages) == 1:
                    raise
                rows_max = len(messages) // 2
                continue
            rows_max = min(most, 2 * rows_max)
            yield done

    def _sort(self, call: CommitStage, done: int, queue: str, body_bytes_max: int) -> bool:
        """Fix the order of the rows. A batch that is published in part keeps the rows of that attempt."""
        run, tasks = self._database.execute, msgspec.json.encode(call.tasks).decode()
        key = (call.publisher, call.after)
        earlier = run("SELECT tasks FROM sorted_for WHERE publisher = ? AND after = ?", key).fetchone()
        if earlier and earlier[0] == tasks:
            return True
        with self._database:
            if earlier and done:
                run("DELETE FROM rows WHERE rowid NOT IN (SELECT row FROM sorted)")
                run("UPDATE sorted_for SET tasks = ?", [tasks])
                return True
            run("DELETE FROM sorted_for")
            run("DELETE FROM sorted")
            run("DELETE FROM rows WHERE task NOT IN (SELECT key FROM json_each(?))", [tasks])
            count, size = run("SELECT count(*), max(length(body)) FROM rows").fetchone()
            if count != (wanted := sum(call.tasks.values())):
                raise QueueMessageNotFoundError(f"the daemon has {count} of {wanted} staged rows: run the batch again")
            if size > body_bytes_max:
                raise MessageTooLargeError(
                    f"a row's value has {size} bytes: the queue takes at most {body_bytes_max}. Raise that with "
                    "`dep2p queue message-size`"
                )
            run(_SORT, {"tasks": tasks, "by_value": call.by_value})
            if done and not call.by_value:  # the earlier attempt's file is gone, and with it the order within a key
                before, after = (row[0] for row in self._rows(done - 1, 2))
                if before and before == after:
                    return False
            run("INSERT INTO sorted_for VALUES (?, ?, ?, ?)", (*key, tasks, queue))
        return True

    def _rows(self, after: int, count: int) -> Iterator[tuple[str, bytes, bytes]]:
        return self._database.execute(
            "SELECT key, attributes, body FROM sorted JOIN rows ON rows.rowid = row WHERE position > ? "
            "ORDER BY position LIMIT ?",
            (after, count),
        )

    def _chunk(self, after: int, rows_max: int) -> list[WireMessage]:
        """Return the rows of the next publish. It divides only a key that needs several."""
        messages, size, key_start, last_key = list[WireMessage](), 0, 0, ""
        for key, attributes, body in self._rows(after, rows_max + 1):
            size += len(attributes) + len(body)
            if key != last_key:
                key_start, last_key = len(messages), key
            if messages and (len(messages) == rows_max or size > _CHUNK_BYTES):
                return messages[: key_start or None]
            messages.append(WireMessage(attributes, body))
        return messages
