"""The relay's side of an app's outbox: it numbers rows in batches, and removes those that are published.

Numbers are known to the node that took them. So the destination of a batch for a queue on several nodes is kept beside
its number, and it changes only when nothing was taken there: its keys have moved away, or the node was never reached.

A number counts together with the publisher id that is stored beside it. The database may be a backup whose next numbers
the queues know already. So a relay only continues a numbering that it began itself; otherwise it draws a new id.
"""

import logging
import sqlite3
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import convert

from dep2p.base.files.home_paths import home_place
from dep2p.base.seams import entropy
from dep2p.base.text.database_urls import without_driver
from dep2p.calls.app_outbox.addresses import database_at
from dep2p.calls.app_outbox.app_outbox import row_checksum
from dep2p.calls.app_outbox.away_shards import AwayShard, OutboxRefusal, OutboxRelayBatch
from dep2p.calls.app_outbox.connections import POSTGRES, SQLITE, AppConnection, Rows, app_connection
from dep2p.calls.app_outbox.other_outboxes import AppOutboxFile, OtherSchemas
from dep2p.calls.app_outbox.relay_owner import NO_OWNER, OutboxRelayOwner
from dep2p.calls.app_outbox.row_errors import (
    DAMAGED,
    WAITS_FOR_QUEUE,
    WAITS_FOR_SHARD,
    decode_wait,
    encode_refusal,
    encode_wait,
)
from dep2p.calls.app_outbox.tables import checked_table, column_names, create_tables
from dep2p.errors import (
    StoreLockedError,
    StreamClosedError,
)
from dep2p.protocols.queues.wire.frames import PUBLISHER_BYTES, WireMessage
lazy from dep2p.calls.app_outbox.postgres import connect

logger: logging.Logger = logging.getLogger("dep2p.storage")

_BATCH_ITEMS: Final = 256
_BATCH_BYTES: Final = 262_144
_BUSY_TIMEOUT_S: Final = 5.0
_BEGIN: Final = {
    SQLITE: "begin immediate",  # it writes from the beginning, so that nothing it has read is old
    # An outbox is usually empty when its statistics are taken, so the planner would scan and sort a sudden backlog.
    POSTGRES: "begin; set local enable_seqscan = off; set local enable_sort = off; set local jit = off",
}


class _Numbering(NamedTuple):
    """The publisher id of an outbox, and its next number."""

    publisher: bytes
    next_number: int


class AppOutboxDatabase:
    """The relay's connection. Every method blocks, and is called by one worker thread at a time."""

    def __init__(self, address: str | Path, table: str) -> None:
        self._database = database_at(address)
        self._address = without_driver(home_place(address))
        self._table = checked_table(table)
        self._owner = OutboxRelayOwner()
        self._has_claimed = False
        self.is_abandoned = False
        """Any thread may set it. A call that still waits then commits nothing, since a newer relay may be running."""
        self._db: AppConnection | None = None
        self._close: Callable[[], None] = _nothing
        self._file = AppOutboxFile(self._address)
        self._other_schemas = OtherSchemas(self._table, logger)
        self._checksum = "null"
        """The column of checksums, if the table has it."""
        self._written: _Numbering | None = None
        """The numbering as this relay last wrote it."""
        self.missing: dict[str, None] = {}
        """The queues for which rows wait. No batch is sent to one of them, so `readmit` may take its number away."""
        self.away: list[AwayShard] = []
        """The shards for which rows wait. The list is replaced and never changed, so any thread may read it."""
        self._numbered: set[int] = set()
        """Includes every row with a number and no error, so that no step searches the backlog for them."""

    def open(self) -> None:
        """Connect, and make the tables if they are missing.

        The first call takes the outbox over from a relay that had it before. A later one, after `close`, leaves it to
        the relay that has it now.
        """
        db = self._connect()
        with self._step():
            create_tables(self._database, db.run, self._table)
            present = column_names(self._database, db.run, self._table)
            self._checksum = "checksum" if "checksum" in present else "null"
            if not self._has_claimed:
                self._owner = OutboxRelayOwner.after(self._stored_owner())
                self._read_missing()
            else:  # a failed commit may have been written, or the database restored
                self._read_away()
            self._run(
                f"insert into {self._table}_relay (one, publisher, next, owner) values (1, ?, 1, ?) "
                f"on conflict (one) do {'nothing' if self._has_claimed else 'update set owner = excluded.owner'}",
                entropy.token_bytes(PUBLISHER_BYTES),
                self._owner.mark,
            )
        self._has_claimed = True

    def _connect(self) -> AppConnection:
        if self._database == POSTGRES:
            server = connect(self._address, application_name="dep2p outbox relay")
            self._db, self._close = app_connection(server), server.close
        else:
            self._file.note_opening()
            file = sqlite3.connect(
                self._address, isolation_level=None, check_same_thread=False, timeout=_BUSY_TIMEOUT_S
            )
            file.text_factory = partial(str, encoding="utf-8", errors="replace")  # a damaged text fails its checksum
            self._db, self._close = app_connection(file), file.close
        return self._db

    def close(self) -> None:
        """Idempotent."""
        self._db = None
        close, self._close = self._close, _nothing
        close()

    def release(self) -> None:
        """Leave the outbox to a replaced relay that still runs, and close."""
        with closing(self):
            if not self._has_claimed or (self._database == SQLITE and self._file.is_gone()):
                return
            if self._db is None:  # a failure has closed it
                self._connect()
            if self._database == SQLITE:
                self._run("pragma busy_timeout = 500")  # the caller's own transaction may hold the file
            self._replace_owner(self._owner.mark, self._owner.released)

    def take_back(self) -> bool:
        """Take the outbox unless a newer relay has it: that one may have stopped, or a restore has undone its start.

        The next step goes on as a new relay would. It also inserts the owner's row if that is gone.
        """
        self.close()
        with closing(self):
            self._connect()
            last = self._stored_owner()
            if not self._owner.may_replace(last):
                return False
            self._written = None
            with self._step():
                self._replace_owner(last, self._owner.mark)
                self._read_missing()
            return True

    def _stored_owner(self) -> bytes:
        rows = self._run(f"select owner from {self._table}_relay")
        return next((owner for (owner,) in rows if isinstance(owner, bytes)), NO_OWNER)

    def _replace_owner(self, old: bytes, new: bytes) -> None:
        self._run(f"update {self._table}_relay set owner = ? where owner = ?", new, old)

    def _read_missing(self) -> None:
        rows = self._run(f"select distinct queue from {self._table} where error like ?", WAITS_FOR_QUEUE)
        self.missing.clear()
        self.missing.update(dict.fromkeys(str(queue) for (queue,) in rows))
        self._read_away()

    def _read_away(self) -> None:
        found: dict[tuple[str, str, str], AwayShard] = {}
        rows = self._run(
            f"select queue, destination, error, attributes from {self._table} where error like ?", WAITS_FOR_SHARD
        )
        for queue, destination, error, attributes in convert(rows, list[tuple[str, str, str, bytes]]):
            if (shard := found.get((queue, destination, error))) is None:
                shard = found[queue, destination, error] = decode_wait(queue, destination, error)
            shard.add([attributes])
        for shard in found.values():
            first = self._sound_rows(
                "id, queue, attributes, body, batch",
                "error = ? and destination = ? and batch is not null order by id",
                encode_wait(shard),
                shard.destination,
            )
            if numbered := convert(first, list[tuple[int, str, bytes, bytes, int]]):
                shard.first = _batch(
                    [_Row(*row[:4]) for row in numbered], shard.publisher, numbered[0][4], shard.destination
                )
        self.away = list(found.values())

    def step(self, done: OutboxRelayBatch | None) -> OutboxRelayBatch | None:
        """Remove what was published, and take the next batch: one transaction. Raises StoreLockedError when another
        relay has taken over. After `close` it connects again."""
        if self._database == SQLITE and self._db is not None and self._file.is_replaced(self._table):
            self.close()  # SQLite would go on reading the deleted file
            self.open()
            self._read_missing()
        if self._db is None:
            self.open()
        if done is None and not self._has_work() and not any(each.outcome for each in self.away):
            if self._database == POSTGRES:
                self._other_schemas.look(self._run)
            return None
        back: list[AwayShard] = []
        with self._step():
            stored = self._claim()
            if done is not None and done.publisher == stored.publisher:  # else the database was restored meanwhile
                self._run(f"delete from {self._table} where {_among(self._numbered)} and batch = ?", done.number)
            if (batch := self._unfinished(stored.publisher)) is None:  # else later rows could overtake those that wait
                back = [each for each in self.away if each.outcome]
                for shard in back:
                    self._let_go(shard)
                batch = self._new(stored)
        self.away = [each for each in self.away if each not in back]
        return batch

    def hold(self, batch: OutboxRelayBatch, why: str) -> None:
        """Let a batch wait behind the rows that hold it up, or as the first one of its shard, which has failed."""
        waiting = next((each for each in self.away if each.holds_up(batch)), None)
        shard = waiting or AwayShard.of(batch, why)
        with self._step():
            self._claim()
            self._run(
                f"update {self._table} set batch = {'null' if waiting else 'batch'}, destination = ?, error = ? "
                f"where {_among(batch.ids)} and batch = ?",
                shard.destination,
                encode_wait(shard),
                batch.number,
            )
        shard.add(each.attributes for each in batch.messages)
        self.away = self.away if waiting else [*self.away, shard]

    def _let_go(self, shard: AwayShard) -> None:
        first = shard.first
        rows = f"{_among(first.ids if first else ())} and batch = {first.number if first else 0}"
        if shard.outcome == "taken":
            self._run(f"delete from {self._table} where {rows}")
        self._run(
            f"update {self._table} set batch = null, destination = '', error = null "
            f"where ({rows}) or (error = ? and destination = ?)",
            encode_wait(shard),
            shard.destination,
        )

    def set_apart(self, batch: OutboxRelayBatch, refusal: OutboxRefusal) -> None:
        """Act on a refusal: a single message stays in the table with its error; the messages of a larger batch go one
        by one."""
        if len(batch.ids) > 1:
            self._renumber([([each], batch.destination) for each in batch.ids])
            return
        with self._step():
            self._claim()
            self._run(
                f"update {self._table} set batch = null, destination = '', error = ? where id = ?",
                encode_refusal(refusal),
                batch.ids[0],
            )
        if refusal.awaits_queue:
            self.missing[batch.queue] = None

    def readmit(self, queue: str) -> None:
        """Let the rows that wait for a queue go, ahead of its later ones."""
        with self._step():
            if self._claim() == self._written:  # else an earlier relay may have sent the numbered rows
                self._run(f"update {self._table} set batch = null where {self._unsent} and queue = ?", queue)
            self._run(f"update {self._table} set error = null where error like ? and queue = ?", WAITS_FOR_QUEUE, queue)
        self.missing.pop(queue, None)

    def divide(self, batch: OutboxRelayBatch) -> None:
        """Let the messages of a batch go one by one. They keep their numbers, so that the queue does not also take the
        whole batch, which an earlier relay may still be sending."""
        with self._step():
            if self._claim().publisher == batch.publisher:  # else the database was restored meanwhile
                for number, each in enumerate(batch.ids, batch.number):
                    self._number([each], number, batch.destination)

    def send_to(self, batch: OutboxRelayBatch, destinations: Sequence[str]) -> list[int]:
        """Send a batch that was not taken to new destinations. The messages of one destination become a batch of their
        own. Returns the batches' numbers."""
        groups: dict[str, list[int]] = {}
        for each, destination in zip(batch.ids, destinations, strict=True):
            groups.setdefault(destination, []).append(each)
        return self._renumber([(ids, destination) for destination, ids in groups.items()])

    def _renumber(self, batches: Sequence[tuple[Sequence[int], str]]) -> list[int]:
        """Give batches new numbers, higher than all before, in their order."""
        numbers: list[int] = []
        with self._step():
            _publisher, number = self._take_numbers(self._claim(), sum(len(ids) for ids, _destination in batches))
            for ids, destination in batches:
                numbers.append(number)
                self._number(ids, number, destination)
                number += len(ids)
        return numbers

    def _number(self, ids: Sequence[int], number: int, destination: str) -> None:
        self._run(f"update {self._table} set batch = ?, destination = ? where {_among(ids)}", number, destination)
        self._numbered.update(ids)

    def _take_numbers(self, stored: _Numbering, count: int) -> _Numbering:
        """Take ``count`` numbers that no queue has seen; return the first, with its publisher id.

        No batch may be in doubt, since it would be sent again under another id. That holds for all callers: only the
        lowest batch is ever sent, and it is done or refused before they run, or waits with its own id.
        """
        publisher = stored.publisher if stored == self._written else entropy.token_bytes(PUBLISHER_BYTES)
        self._written = _Numbering(publisher, stored.next_number + count)
        self._run(f"update {self._table}_relay set publisher = ?, next = ? where one = 1", *self._written)
        return _Numbering(publisher, stored.next_number)

    @property
    def _unsent(self) -> str:
        """The condition for the numbered rows that wait for no shard. No planner prefers an index for its last part."""
        return f"{_among(self._numbered)} and coalesce(error, '') = ''"

    def _has_work(self) -> bool:
        return bool(self._run(f"select 1 from {self._table} where error is null limit 1"))

    def _claim(self) -> _Numbering:
        """Return the stored numbering. Raises StoreLockedError when another relay has the outbox."""
        lock = " for update" if self._database == POSTGRES else ""
        rows = self._run(f"select publisher, next, owner from {self._table}_relay where one = 1{lock}")
        publisher, number, owner = convert(rows[0], tuple[bytes, int, bytes]) if rows else (b"", 0, b"")
        if owner != self._owner.mark:
            raise StoreLockedError(
                f"another relay has taken the outbox {self._table!r} over: only one relay can publish from it at a time"
            )
        stored = _Numbering(publisher, number)
        if stored != self._written:  # another relay, a restore or a failed commit may have left numbers anywhere
            found = self._run(f"select id from {self._table} where batch is not null and coalesce(error, '') = ''")
            self._numbered.update(each for (each,) in convert(found, list[tuple[int]]))
        return stored

    def _unfinished(self, publisher: bytes) -> OutboxRelayBatch | None:
        """Return the batch that was taken, and perhaps published, before a crash: it goes again, under the same
        number."""
        numbered = self._unsent
        found = self._sound_rows(
            "id, queue, attributes, body, batch, destination",
            f"{numbered} and batch = (select min(batch) from {self._table} where {numbered}) order by id",
        )
        rows = convert(found, list[tuple[int, str, bytes, bytes, int, str]])
        return _batch([_Row(*row[:4]) for row in rows], publisher, rows[0][4], rows[0][5]) if rows else None

    def _sound_rows(self, columns: str, condition: str, *values: object) -> list[tuple[object, ...]]:
        """Select rows whose columns begin as a `_Row`. A damaged one is not published, and stays with an error."""
        while True:
            rows = self._run(f"select {columns}, {self._checksum} from {self._table} where {condition}", *values)
            damaged = [row[0] for row in rows if row[-1] is not None and row[-1] != row_checksum(*row[1:4])]
            if not damaged:
                return [row[:-1] for row in rows]
            for each in damaged:
                self._run(f"update {self._table} set batch = null, error = ? where id = ?", DAMAGED, each)
                logger.error("message %s of the outbox %r is not published: %s", each, self._table, DAMAGED)

    def _next_ids(self) -> list[int]:
        """Choose the rows of a new batch by their sizes, without reading any body."""
        found = self._run(
            f"select id, queue, coalesce(length(attributes) + length(body), 0) from {self._table} "
            f"where batch is null and error is null order by id limit {_BATCH_ITEMS}"
        )
        ids: list[int] = []
        total = 0
        for row_id, queue, size in convert(found, list[tuple[int, object, int]]):
            if queue != found[0][1]:
                continue
            total += size
            if ids and total > _BATCH_BYTES:
                break
            ids.append(row_id)
        return ids

    def _new(self, stored: _Numbering) -> OutboxRelayBatch | None:
        taken: list[_Row] = []
        while not taken:  # all of the chosen rows may be damaged
            if not (ids := self._next_ids()):
                return None
            # Written so that no planner prefers the index of all waiting rows to the primary key.
            sound = f"{_among(ids)} and coalesce(error, '') = '' order by id"
            taken = convert(self._sound_rows("id, queue, attributes, body", sound), list[_Row])
        publisher, number = self._take_numbers(stored, len(taken))
        self._numbered.clear()
        self._number([row.id for row in taken], number, "")
        return _batch(taken, publisher, number, "")

    @property
    def waiting(self) -> tuple[int, int]:
        """Count the rows that wait, and the rows that were refused."""
        (found,) = self._run(f"select count(*), count(error) from {self._table}")
        rows, refused = convert(found, tuple[int, int])
        return rows - refused, refused

    @contextmanager
    def _step(self) -> Generator[None]:
        """One transaction. A failure closes the connection, which rolls back whether or not it still works."""
        try:
            self._run(_BEGIN[self._database])
            yield
            if self.is_abandoned:
                raise StreamClosedError("the relay has stopped")
            self._run("commit")
        except BaseException:
            self.close()
            raise

    def _run(self, statement: str, *values: object) -> Rows:
        assert self._db is not None, "the outbox is open"
        return self._db.run(statement.replace("?", self._db.mark), values)


def _among(ids: Iterable[int]) -> str:
    return f"id in ({', '.join(map(str, ids)) or 'null'})"


def _nothing() -> None:
    """Do nothing: the outbox is closed."""


class _Row(NamedTuple):
    """A message in the outbox."""

    id: int
    queue: str
    attributes: bytes
    body: bytes


def _batch(rows: Sequence[_Row], publisher: bytes, number: int, destination: str) -> OutboxRelayBatch:
    return OutboxRelayBatch(
        publisher,
        number,
        rows[0].queue,
        destination,
        [row.id for row in rows],
        [WireMessage(row.attributes, row.body) for row in rows],
    )
