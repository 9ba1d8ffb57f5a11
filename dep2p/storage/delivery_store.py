"""The store of reliable delivery: messages on their way, and the handled messages of other senders.

One `DeliveryStore` for a node, shared by its realms: in memory, or SQLite in the data directory, where a message is
accepted only when it is on disk. Design: docs/design/messaging.md.
"""

import contextlib
import itertools
import os
import sqlite3
import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol

from msgspec import DecodeError, Struct, msgpack, structs

from dep2p.api.control.losses import DataLoss
from dep2p.base.files.checksums import row_sum
from dep2p.base.files.formats import DELIVERY
from dep2p.errors import StoreError, StoreFullError, StoreLockedError
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.wire import EPOCH_BYTES, as_ranges
from dep2p.storage.losses import OnLoss, log_loss
from dep2p.storage.sqlite.connection import connect, lock_for_writing
from dep2p.storage.sqlite.deletion import DeletionWatch
from dep2p.storage.sqlite.integrity import (
    SQLITE_ERRORS,
    copy_in_steps,
    damage_of_log,
    damage_of_pages,
    is_damage,
    refuse_lone_log,
    staged_backup_of,
)
from dep2p.storage.sqlite.tally import Tally, tally_of
from dep2p.storage.sqlite.versions import checked_version, keep_copy, write_version
from dep2p.storage.sqlite.wal import has_log, kept_log

_READABLE_FROM: Final = 4
"""The first format that `SqliteDeliveryStore.load` reads without a conversion."""
_RUNS_FROM: Final = 5
"""The first format in which messages share rows. Format 6 has the same tables, and adds held messages."""
_SUMS_FROM: Final = 7
"""The first format in which rows have checksums."""
RELIABLE: Final = "reliable messages"
_PAGE_BYTES_MIN: Final = 512
_RANGE: Final = struct.Struct(">II")


class OutboxRow(Struct, frozen=True, gc=False):
    """A message that was accepted and has not ended."""

    realm: str
    peer: str
    number: int
    created_us: int
    """Unix microseconds."""
    name: str
    """For displays; it is in ``head`` too."""
    topic: str
    """The topic of a message; empty for a direct one."""
    head: bytes
    flags: int
    body: bytes
    ttl_ms: int = 0
    """Milliseconds from acceptance until it expires; 0: the node's setting."""


class SendWindowRow(Struct, frozen=True, gc=False):
    """The numbering of one receiver."""

    epoch: bytes
    next_number: int
    """The first number outside the epoch. Messages from this number on are held: none of them was ever sent."""


class InboxRow(NamedTuple):
    """The handled messages of one sender, by its numbering."""

    epoch: bytes
    floor: int
    done: list[tuple[int, int]]
    rejected: list[tuple[int, int]]


@dataclass(slots=True)
class DeliveryBatch:
    """One atomic step."""

    added: list[OutboxRow] = field(default_factory=list[OutboxRow])
    removed: list[tuple[str, str, int]] = field(default_factory=list[tuple[str, str, int]])
    """(realm, peer, number)."""
    lost: list[tuple[str, LostMessage]] = field(default_factory=list[tuple[str, LostMessage]])
    """Messages that were lost, each with its realm."""
    forgotten: list[tuple[str, str, int]] = field(default_factory=list[tuple[str, str, int]])
    """Lost messages that are not kept any more: (realm, peer, number)."""
    windows: dict[tuple[str, str], SendWindowRow] = field(default_factory=dict[tuple[str, str], SendWindowRow])
    """By (realm, peer)."""
    epochs: dict[tuple[str, str], SendWindowRow] = field(default_factory=dict[tuple[str, str], SendWindowRow])
    """New epochs, by (realm, peer). Unlike `windows`, they are written without a message."""
    inboxes: dict[tuple[str, str], InboxRow] = field(default_factory=dict[tuple[str, str], InboxRow])
    """By (realm, peer)."""

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to write: a numbering is written with a message."""
        return not (self.added or self.removed or self.inboxes or self.lost or self.forgotten or self.epochs)

    @property
    def groups(self) -> list[int]:
        """The groups: each message may fail without the others."""
        return [1] * len(self.added)

    def part(self, positions: Sequence[int]) -> "DeliveryBatch":
        """Return a batch with the messages at these positions, and nothing else."""
        added = [self.added[position] for position in positions]
        return DeliveryBatch(
            added=added, windows={(row.realm, row.peer): self.windows[row.realm, row.peer] for row in added}
        )


@dataclass(slots=True)
class StoredDelivery:
    """The state of a realm at the last commit."""

    rows: list[OutboxRow] = field(default_factory=list[OutboxRow])
    """By peer and number, rising."""
    windows: dict[str, SendWindowRow] = field(default_factory=dict[str, SendWindowRow])
    inboxes: dict[str, InboxRow] = field(default_factory=dict[str, InboxRow])
    lost: list[LostMessage] = field(default_factory=list[LostMessage])


class DeliveryStore(Protocol):
    """A store of reliable delivery. It blocks; one thread at a time uses it."""

    @property
    def is_durable(self) -> bool:
        """Whether the store outlives the process."""
        ...

    @property
    def location(self) -> str:
        """The place of the store, human-readable."""
        ...

    def load(self, realm: str) -> StoredDelivery:
        """Return the state of a realm. Raises StoreError."""
        ...

    def commit(self, batch: DeliveryBatch) -> None:
        """Write all of it, durable on return, or nothing. Raises StoreError, StoreFullError."""
        ...

    def check(self, batch: DeliveryBatch) -> None:
        """Raise what `commit` of the batch would raise; write nothing."""
        ...

    def close(self) -> None:
        """Close the store."""
        ...


class MemoryDeliveryStore:
    """A store that keeps nothing beyond the process: the service's own tables are the only state."""

    is_durable = False
    location = "memory"

    def load(self, realm: str) -> StoredDelivery:
        """Return an empty state."""
        return StoredDelivery()

    def commit(self, batch: DeliveryBatch) -> None:
        """Do nothing."""

    def check(self, batch: DeliveryBatch) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""


_SCHEMA: Final = """
create table if not exists outbox(
    realm text not null, peer text not null, number integer not null, created_us integer not null,
    name text not null, topic text not null, head blob not null, flags integer not null, body blob not null,
    ttl_ms integer not null default 0, following integer not null default 0, followers blob not null default x'',
    primary key (realm, peer, number)) without rowid;
create table if not exists lost(
    realm text not null, peer text not null, number integer not null, created_us integer not null,
    ended_us integer not null, name text not null, topic text not null, head blob not null, flags integer not null,
    body blob not null, ttl_ms integer not null, state text not null, reason text not null,
    may_have_been_taken integer not null default 1,
    primary key (realm, peer, number)) without rowid;
create table if not exists lanes(
    realm text not null, peer text not null, epoch blob not null, next_number integer not null,
    primary key (realm, peer)) without rowid;
create table if not exists inboxes(
    realm text not null, peer text not null, epoch blob not null, floor integer not null, done blob not null,
    rejected blob not null default x'',
    primary key (realm, peer)) without rowid;
"""
_LATER_COLUMNS: Final = (
    ("inboxes", "rejected", "blob not null default x''"),
    ("outbox", "ttl_ms", "integer not null default 0"),
    ("outbox", "following", "integer not null default 0"),
    ("outbox", "followers", "blob not null default x''"),
    ("lost", "may_have_been_taken", "integer not null default 1"),
    *((table, "sum", "integer") for table in ("outbox", "lost", "lanes", "inboxes")),
)
"""The columns that files of earlier formats may lack."""

_MESSAGE_COLUMNS: Final = "realm, peer, number, created_us, name, topic, head, flags, body, ttl_ms"
_COLUMNS: Final = f"{_MESSAGE_COLUMNS}, following, followers"
_TABLES: Final = {
    "outbox": _COLUMNS,
    "lost": "realm, peer, number, created_us, ended_us, name, topic, head, flags, body, ttl_ms, state, reason, "
    "may_have_been_taken",
    "lanes": "realm, peer, epoch, next_number",
    "inboxes": "realm, peer, epoch, floor, done, rejected",
}
"""The columns of each table, all of which its column ``sum`` covers."""
_LOST_FIELDS: Final = attrgetter(*_TABLES["lost"].split(", ")[1:-1])
_CONTENTS: Final = {
    "outbox": RELIABLE,
    "lost": "failed reliable messages",
    "lanes": "records of sent messages (some may be sent twice)",
    "inboxes": "records of received messages (some may be handled twice)",
}
_ROWS_AT_ONCE: Final = (64, 16, 4, 1)
_RUN_ITEMS: Final = 64
_RUN_BYTES: Final = 8_192
"""The size limits of messages that share a row. Removing one of them rewrites the others."""
_TOUCHED: Final = (
    f"realm = :realm and peer = :peer and number between :low - {_RUN_ITEMS} and :high and number + following >= :low"
)
_IN_PART: Final = f"where {_TOUCHED} and (number < :low or number + following > :high)"
_DELETE: Final = f"delete from outbox where {_TOUCHED}"
_FOLLOWERS: Final = msgpack.Decoder(list[tuple[int, bytes]])
"""The time and body of the messages with the next numbers. Their other fields are those of the row's first message."""


_Row = tuple[Any, ...]
_encode: Final = msgpack.Encoder(enc_hook=str.__str__).encode
"""Gives the same bytes for a value before it is stored and after: an enum, a subclass of str, any buffer."""


def _sum_of(*fields: object) -> int:
    return row_sum((), _encode(fields))


@cache
def _insert(table: str, count: int, *, has_sum: bool) -> str:
    columns = _TABLES[table] + (", sum" if has_sum else "")
    marks = f"({','.join('?' * (columns.count(',') + 1))})"
    verb = "insert" if table == "outbox" else "replace"
    return f"{verb} into {table}({columns}) values {','.join([marks] * count)}"


def _read(
    db: sqlite3.Connection, table: str, condition: str = "", values: Mapping[str, object] | None = None
) -> tuple[list[_Row], list[_Row]]:
    """Return the sound rows of a table with checksums, and the damaged ones."""
    sound: list[_Row] = []
    damaged: list[_Row] = []
    for row in db.execute(f"select {_TABLES[table]}, sum from {table} {condition}", values or {}):
        (sound if row[-1] == _sum_of(*row[:-1]) else damaged).append(row[:-1])
    return sound, damaged


def _loss_of(path: Path, table: str, damaged: list[_Row]) -> DataLoss:
    count: int | None = len(damaged)
    if table == "outbox":  # a row records its message count twice; the count is used if both agree
        try:
            is_known = all(row[-2] == len(_FOLLOWERS.decode(row[-1] or b"\x90")) for row in damaged)
        except (DecodeError, TypeError):
            is_known = False
        count = sum(1 + row[-2] for row in damaged) if is_known else None
    return DataLoss(place=str(path), what=_CONTENTS[table], cause="their checksums are wrong", count=count)


def _text(stored: bytes) -> str:
    """Decode a text, so that a damaged one fails the checksum of its row, and not the whole query."""
    return stored.decode(errors="replace")


def _damaged(path: Path, detail: object) -> StoreError:
    return StoreError(
        f"the outbox {path} is damaged ({detail}): restore a backup, or move it away and run `dep2p verify "
        "--accept-missing` to start with an empty one; what it held can often be read with `sqlite3 FILE .recover`"
    )


def check_outbox(path: Path, on_loss: OnLoss) -> bool:
    """Check every page and row of a file without a log, and change nothing. Returns whether its rows have checksums.

    Raises StoreError, `SQLITE_ERRORS`.
    """
    with contextlib.closing(connect(path, is_immutable=True)) as db:
        db.text_factory = _text
        version = checked_version(db, path, DELIVERY)
        if fault := damage_of_pages(db, is_thorough=True) if version > 0 else "it is empty":
            raise _damaged(path, fault)
        for table in _TABLES if version >= _SUMS_FROM else ():
            if damaged := _read(db, table)[1]:
                on_loss(_loss_of(path, table, damaged))
    return version >= _SUMS_FROM


def _runs(added: list[OutboxRow]) -> Iterator[tuple[object, ...]]:
    """Yield the table's rows for messages. Consecutive messages with the same receiver and headers share a row."""
    for _fields, alike in itertools.groupby(
        added, attrgetter("realm", "peer", "name", "topic", "head", "flags", "ttl_ms")
    ):
        first, *rows = alike
        followers: list[tuple[int, bytes]] = []
        size = len(first.body)
        for row in rows:
            size += len(row.body)
            if (
                row.number - first.number == len(followers) + 1 < _RUN_ITEMS
                and size <= _RUN_BYTES
                and type(row.body) is bytes
            ):
                followers.append((row.created_us, row.body))
            else:
                yield *structs.astuple(first), len(followers), msgpack.encode(followers)
                first, followers, size = row, [], len(row.body)
        yield *structs.astuple(first), len(followers), msgpack.encode(followers)


def _messages(rows: Iterable[_Row]) -> Iterator[OutboxRow]:
    """Yield the messages of the table's rows. Raises ``DecodeError``."""
    for *fields, following, followers in rows:
        yield (first := OutboxRow(*fields))
        for number, (created_us, body) in enumerate(
            _FOLLOWERS.decode(followers) if following else (), first.number + 1
        ):
            yield structs.replace(first, number=number, created_us=created_us, body=body)


def _pack(ranges: list[tuple[int, int]]) -> bytes:
    return b"".join([_RANGE.pack(*each) for each in ranges])


def _unpack(packed: bytes) -> list[tuple[int, int]]:
    return [(low, high) for low, high in _RANGE.iter_unpack(packed)]


class SqliteDeliveryStore:
    """One file, WAL, fsync at each commit, locked for this process.

    Raises :class:`StoreError` when it cannot be opened: a damaged file is never overwritten. A damaged row
    is reported to ``on_loss`` and dropped, and the other rows are used.
    """

    is_durable = True

    def __init__(self, path: Path, on_loss: OnLoss = log_loss) -> None:
        self.path = path
        self.location: str = str(path)
        self._on_loss = on_loss
        self._version = 0
        self._has_copy = False
        self._tally = Tally(path, RELIABLE)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            refuse_lone_log(path)
            if path.exists() and path.stat().st_size < _PAGE_BYTES_MIN and (has_log(path) or tally_of(path).exists()):
                raise _damaged(path, "it was emptied")
            with contextlib.suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
            self._db = connect(path)
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"cannot open the outbox {path}: {error}") from error
        self._db.text_factory = _text
        try:
            self._prepare()
        except BaseException as error:
            raised = self._explain(error) if isinstance(error, SQLITE_ERRORS) else error
            with contextlib.nullcontext() if isinstance(raised, StoreLockedError) else kept_log(path):
                self._db.close()
            if raised is error:
                raise
            raise raised from error
        self._deletion = DeletionWatch(path, RELIABLE, on_loss)
        self.start = self._tally.start

    def _prepare(self) -> None:
        db = self._db
        self._version = checked_version(db, self.path, DELIVERY)
        lock_for_writing(db)
        if fault := damage_of_pages(db) or damage_of_log(self.path):
            raise _damaged(self.path, fault)
        loss = self._tally.loss(db)
        try:
            self._convert()
        except StoreFullError:  # a node starts on a full disk, and converts with a later commit
            if self._version < _READABLE_FROM:
                raise
        if loss is not None:
            self._on_loss(loss)
        if self._version >= _SUMS_FROM:
            self._drop_damaged()
        self._tally.begin(db)
        with contextlib.suppress(OSError):
            staged_backup_of(self.path).unlink()  # of a process that was killed

    def _drop_damaged(self) -> None:
        """Report and drop the damaged rows of all realms: the damage may be in the realm's id.

        Their table is rebuilt, since a damaged key may be out of order, where no statement finds it.
        """
        for table in _TABLES:
            sound, damaged = _read(self._db, table)
            if damaged:
                self._on_loss(_loss_of(self.path, table, damaged))
                with self._transaction("commit"):
                    self._db.execute(f"delete from {table}")
                    self._put(table, sound)

    @contextlib.contextmanager
    def _transaction(self, end: Literal["commit", "rollback"]) -> Generator[None, None, None]:
        self._db.execute("begin immediate")
        try:
            yield
            self._db.execute(end)
        except BaseException:
            with contextlib.suppress(sqlite3.Error):
                self._db.execute("rollback")
            raise

    def _convert(self) -> None:
        """Create the tables of a new file, or convert an earlier format after keeping a copy. Raises StoreError."""
        db = self._db
        if self._version >= DELIVERY.version:
            return
        if self._version and not self._has_copy:
            try:
                keep_copy(db, self.path, DELIVERY, self._version)
            except StoreError as error:  # nearly always for lack of space
                raise StoreFullError(str(error)) from error
            self._has_copy = True
        db.create_function("sum_of", -1, _sum_of)
        try:
            with self._transaction("commit"):
                for statement in _SCHEMA.split(";"):
                    if statement.strip():
                        db.execute(statement)
                for table, column, definition in _LATER_COLUMNS:
                    if column not in {row[1] for row in db.execute(f"pragma table_info({table})")}:
                        db.execute(f"alter table {table} add column {column} {definition}")
                for table, columns in _TABLES.items():
                    db.execute(f"update {table} set sum = sum_of({columns}) where sum is null")
                write_version(db, DELIVERY)
        except sqlite3.Error as error:
            raise self._explain(error) from error
        self._version = DELIVERY.version

    def _explain(self, error: Exception) -> StoreError:
        name = getattr(error, "sqlite_errorname", "")
        if name.startswith("SQLITE_FULL"):
            return StoreFullError(f"no room for the outbox {self.path}: free some space, then send again")
        if name.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
            return StoreLockedError(f"the outbox {self.path} is in use by another process: stop that one first")
        return _damaged(self.path, error) if is_damage(error) else StoreError(f"the outbox {self.path}: {error}")

    def _rows(self, table: str, condition: str, values: Mapping[str, object]) -> tuple[list[_Row], list[_Row]]:
        """Return the sound rows and the damaged ones, also of a file that waits for its conversion."""
        if self._version >= _SUMS_FROM:
            return _read(self._db, table, condition, values)
        lacks_runs = table == "outbox" and self._version < _RUNS_FROM
        columns = f"{_MESSAGE_COLUMNS}, 0, x''" if lacks_runs else _TABLES[table]
        return self._db.execute(f"select {columns} from {table} {condition}", values).fetchall(), []

    def _rows_of_realm(self, table: str, realm: str, order: str = "peer") -> list[_Row]:
        sound, damaged = self._rows(table, f"where realm = :realm order by {order}", {"realm": realm})
        if damaged:
            self._drop_damaged()
        return sound

    def load(self, realm: str) -> StoredDelivery:
        """Return the state of a realm."""
        found = StoredDelivery()
        try:
            found.rows += _messages(self._rows_of_realm("outbox", realm, "peer, number"))
            for _realm, peer, epoch, next_number in self._rows_of_realm("lanes", realm):
                found.windows[peer] = SendWindowRow(epoch, next_number)
            for _realm, peer, epoch, floor, done, rejected in self._rows_of_realm("inboxes", realm):
                found.inboxes[peer] = InboxRow(epoch, floor, _unpack(done), _unpack(rejected))
            for row in self._rows_of_realm("lost", realm, "ended_us"):
                lost = LostMessage(*row[1:])
                found.lost.append(replace(lost, may_have_been_taken=bool(lost.may_have_been_taken)))
        except sqlite3.Error as error:
            raise self._explain(error) from error
        except (struct.error, DecodeError) as error:
            raise _damaged(self.path, error) from error
        for peer in {row.peer for row in found.rows} - found.windows.keys():
            found.windows[peer] = SendWindowRow(bytes(EPOCH_BYTES), 1)  # it was damaged: all wait for a new epoch
        return found

    def copy_to(self, target: Path, pause: Callable[[], None]) -> None:
        """Copy the store into an empty file; other calls may run during each ``pause``. Raises StoreError."""
        copy_in_steps(self._db, target, pause)

    def commit(self, batch: DeliveryBatch) -> None:
        """Write the batch in one transaction."""
        self._deletion.check(has_messages=bool(batch.added))
        self._write(batch, "commit")

    def check(self, batch: DeliveryBatch) -> None:
        """Write the batch in one transaction that is undone."""
        self._write(batch, "rollback")

    def _write(self, batch: DeliveryBatch, end: Literal["commit", "rollback"]) -> None:
        if batch.added or self._version < _RUNS_FROM:  # removals free space, so they do not wait for a conversion
            self._convert()
        try:
            with self._transaction(end):
                # Removals come first: an earlier batch accepted those messages, and their numbers may be reused.
                self._remove(batch.removed)
                self._put("outbox", _runs(batch.added))
                self._write_lost(batch)
                windows = batch.epochs | batch.windows
                self._put("lanes", [(*key, row.epoch, row.next_number) for key, row in windows.items()])
                self._put(
                    "inboxes",
                    [
                        (*key, row.epoch, row.floor, _pack(row.done), _pack(row.rejected))
                        for key, row in batch.inboxes.items()
                    ],
                )
                if batch.added:
                    self._tally.count(self._db, len(batch.added))
        except (sqlite3.DataError, sqlite3.InterfaceError, sqlite3.ProgrammingError):
            raise  # an error of one row: the journal finds it, and writes the others
        except sqlite3.Error as error:
            raise self._explain(error) from error
        if batch.added and end == "commit":
            self._tally.committed()

    # Many rows per statement, because Python releases and reacquires the GIL for each statement.

    def _remove(self, removed: list[tuple[str, str, int]]) -> None:
        by_window: dict[tuple[str, str], list[int]] = {}
        for realm, peer, number in removed:
            by_window.setdefault((realm, peer), []).append(number)
        for (realm, peer), numbers in by_window.items():
            for low, high in as_ranges(numbers):
                values = {"realm": realm, "peer": peer, "low": low, "high": high}
                sound, damaged = self._rows("outbox", _IN_PART, values)
                if damaged:  # rewriting them would give them a valid checksum
                    self._on_loss(_loss_of(self.path, "outbox", damaged))
                self._db.execute(_DELETE, values)
                self._put("outbox", _runs([row for row in _messages(sound) if not low <= row.number <= high]))

    def _write_lost(self, batch: DeliveryBatch) -> None:
        if batch.forgotten:
            self._db.executemany("delete from lost where realm=? and peer=? and number=?", batch.forgotten)
        self._put("lost", [(realm, *_LOST_FIELDS(each), int(each.may_have_been_taken)) for realm, each in batch.lost])

    def _put(self, table: str, added: Iterable[_Row]) -> None:
        has_sum = self._version >= _SUMS_FROM
        rows, at = [(*row, _sum_of(*row)) for row in added] if has_sum else list(added), 0
        while at < len(rows):
            count = next(count for count in _ROWS_AT_ONCE if count <= len(rows) - at)
            values = [*itertools.chain.from_iterable(rows[at : at + count])]
            self._db.execute(_insert(table, count, has_sum=has_sum), values)
            at += count

    def limit_pages(self, pages: int) -> int:
        """Cap the file at this many pages, but not below its current size, as a full disk would. Return the old cap."""
        before = int(self._db.execute("pragma max_page_count").fetchone()[0])
        self._db.execute(f"pragma max_page_count={pages or 1}")
        return before

    def close(self) -> None:
        """Close the file; this folds the log into it."""
        self._tally.end(self._db)
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
        self._deletion.close()
