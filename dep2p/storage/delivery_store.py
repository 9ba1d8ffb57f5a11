"""The store of reliable delivery: messages on their way, and the handled messages of other senders.

One `DeliveryStore` for a node, shared by its realms: in memory, or SQLite in the data directory, where a message is
accepted only when it is on disk. Design: docs/design/messaging.md.
"""

import contextlib
import itertools
import os
import sqlite3
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from pathlib import Path
from typing import Final, Literal, NamedTuple, Protocol

from msgspec import DecodeError, Struct, msgpack, structs

from dep2p.errors import StoreError, StoreFullError, StoreLockedError
from dep2p.formats import DELIVERY
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.wire import as_ranges
from dep2p.storage.sqlite.versions import checked_version, keep_copy, write_version

_READABLE_FROM: Final = 4
"""The first format that `SqliteDeliveryStore.load` reads without a conversion."""
_RUNS_FROM: Final = 5
"""The first format in which messages share rows. Format 6 has the same tables, and adds held messages."""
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
)
"""The columns that files of earlier formats may lack."""

_MESSAGE_COLUMNS: Final = "realm, peer, number, created_us, name, topic, head, flags, body, ttl_ms"
_COLUMNS: Final = f"{_MESSAGE_COLUMNS}, following, followers"
_ROWS_AT_ONCE: Final = (64, 16, 4, 1)
_INSERT: Final = {
    count: f"insert into outbox({_COLUMNS}) values " + ",".join(["(?,?,?,?,?,?,?,?,?,?,?,?)"] * count)
    for count in _ROWS_AT_ONCE
}
_RUN_ITEMS: Final = 64
_RUN_BYTES: Final = 8_192
"""Bounds of the messages that share a row of the table: the end of one of them writes the others again."""
_TOUCHED: Final = (
    f"realm = :realm and peer = :peer and number between :low - {_RUN_ITEMS} and :high and number + following >= :low"
)
_IN_PART: Final = f"select {_COLUMNS} from outbox where {_TOUCHED} and (number < :low or number + following > :high)"
_DELETE: Final = f"delete from outbox where {_TOUCHED}"
_FOLLOWERS: Final = msgpack.Decoder(list[tuple[int, bytes]])
"""Time and body of the messages that have the next numbers, and all else as the row's first message."""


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


def _messages(rows: sqlite3.Cursor) -> Iterator[OutboxRow]:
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

    Raises :class:`StoreError` when it cannot be opened: nothing is ever deleted or made anew over a damaged file.
    """

    is_durable = True

    def __init__(self, path: Path) -> None:
        self.path = path
        self.location: str = str(path)
        self._version = 0
        self._has_copy = False
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
            self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=0.5)
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"cannot open the outbox {path}: {error}") from error
        try:
            self._prepare()
        except BaseException as error:
            self._db.close()
            if isinstance(error, sqlite3.Error):
                raise self._explain(error) from error
            raise

    def _prepare(self) -> None:
        db = self._db
        db.execute("pragma locking_mode=exclusive")
        self._version = checked_version(db, self.path, DELIVERY)
        db.execute("pragma journal_mode=wal")
        db.execute("pragma synchronous=full")
        db.execute("pragma wal_autocheckpoint=512")  # an fsync costs more while the log still grows
        db.execute("begin immediate")  # takes the lock, for as long as the file is open
        db.execute("commit")
        try:
            self._convert()
        except StoreFullError:  # a node starts on a full disk, and converts with a later commit
            if self._version < _READABLE_FROM:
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
        try:
            db.execute("begin immediate")
            for statement in _SCHEMA.split(";"):
                if statement.strip():
                    db.execute(statement)
            for table, column, definition in _LATER_COLUMNS:
                if column not in {row[1] for row in db.execute(f"pragma table_info({table})")}:
                    db.execute(f"alter table {table} add column {column} {definition}")
            write_version(db, DELIVERY)
            db.execute("commit")
        except sqlite3.Error as error:
            with contextlib.suppress(sqlite3.Error):
                db.execute("rollback")
            raise self._explain(error) from error
        self._version = DELIVERY.version

    def _explain(self, error: sqlite3.Error) -> StoreError:
        name = getattr(error, "sqlite_errorname", "")
        if name.startswith("SQLITE_FULL"):
            return StoreFullError(f"no room for the outbox {self.path}: free some space, then send again")
        if name.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
            return StoreLockedError(f"the outbox {self.path} is in use by another process: stop that one first")
        if name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            return StoreError(
                f"the outbox {self.path} is damaged ({error}): move it away to begin with an empty one; what it held "
                "can often be read with `sqlite3 FILE .recover`"
            )
        return StoreError(f"the outbox {self.path}: {error}")

    def load(self, realm: str) -> StoredDelivery:
        """Return the state of a realm."""
        found = StoredDelivery()
        try:
            columns = f"{_MESSAGE_COLUMNS}, 0, x''" if self._version < _RUNS_FROM else _COLUMNS
            query = f"select {columns} from outbox where realm = ? order by peer, number"
            found.rows += _messages(self._db.execute(query, (realm,)))
            for peer, epoch, next_number in self._db.execute(
                "select peer, epoch, next_number from lanes where realm = ?", (realm,)
            ):
                found.windows[peer] = SendWindowRow(epoch, next_number)
            for peer, epoch, floor, done, rejected in self._db.execute(
                "select peer, epoch, floor, done, rejected from inboxes where realm = ?", (realm,)
            ):
                found.inboxes[peer] = InboxRow(epoch, floor, _unpack(done), _unpack(rejected))
            for row in self._db.execute(
                "select peer, number, created_us, ended_us, name, topic, head, flags, body, ttl_ms, state, reason, "
                "may_have_been_taken from lost where realm = ? order by ended_us",
                (realm,),
            ):
                lost = LostMessage(*row)
                found.lost.append(replace(lost, may_have_been_taken=bool(lost.may_have_been_taken)))
        except (sqlite3.Error, struct.error, DecodeError) as error:
            raise (
                self._explain(error)
                if isinstance(error, sqlite3.Error)
                else StoreError(f"the outbox {self.path} is damaged ({error}): move it away to begin with an empty one")
            ) from error
        return found

    def commit(self, batch: DeliveryBatch) -> None:
        """Write the batch in one transaction."""
        self._write(batch, "commit")

    def check(self, batch: DeliveryBatch) -> None:
        """Write the batch in one transaction that is undone."""
        self._write(batch, "rollback")

    def _write(self, batch: DeliveryBatch, end: Literal["commit", "rollback"]) -> None:
        if batch.added or self._version < _RUNS_FROM:  # removals free space, so they do not wait for a conversion
            self._convert()
        db = self._db
        try:
            db.execute("begin immediate")
            try:
                # Removals come first: an earlier batch accepted those messages, and their numbers may be used anew.
                self._remove(batch.removed)
                self._add(batch.added)
                self._write_lost(batch)
                if windows := batch.epochs | batch.windows:
                    db.executemany(
                        "insert or replace into lanes values(?,?,?,?)",
                        [(*key, row.epoch, row.next_number) for key, row in windows.items()],
                    )
                if batch.inboxes:
                    db.executemany(
                        "insert or replace into inboxes(realm, peer, epoch, floor, done, rejected) values(?,?,?,?,?,?)",
                        [
                            (*key, row.epoch, row.floor, _pack(row.done), _pack(row.rejected))
                            for key, row in batch.inboxes.items()
                        ],
                    )
                db.execute(end)
            except BaseException:
                with contextlib.suppress(sqlite3.Error):
                    db.execute("rollback")
                raise
        except (sqlite3.DataError, sqlite3.InterfaceError, sqlite3.ProgrammingError):
            raise  # an error of one row: the journal finds it, and writes the others
        except sqlite3.Error as error:
            raise self._explain(error) from error

    # Many rows in one statement: Python releases and takes the interpreter's lock at each.

    def _remove(self, removed: list[tuple[str, str, int]]) -> None:
        by_window: dict[tuple[str, str], list[int]] = {}
        for realm, peer, number in removed:
            by_window.setdefault((realm, peer), []).append(number)
        for (realm, peer), numbers in by_window.items():
            for low, high in as_ranges(numbers):
                values = {"realm": realm, "peer": peer, "low": low, "high": high}
                rows = _messages(self._db.execute(_IN_PART, values))
                remaining = [row for row in rows if not low <= row.number <= high]
                self._db.execute(_DELETE, values)
                self._add(remaining)

    def _write_lost(self, batch: DeliveryBatch) -> None:
        if batch.forgotten:
            self._db.executemany("delete from lost where realm=? and peer=? and number=?", batch.forgotten)
        if batch.lost:
            self._db.executemany(
                "insert or replace into lost(realm, peer, number, created_us, ended_us, name, topic, head, flags, "
                "body, ttl_ms, state, reason, may_have_been_taken) values(?,?,?,?,?,?,?,?,?,?,?,?,?,?)",
                [
                    (realm, *(getattr(message, name) for name in LostMessage.__dataclass_fields__))
                    for realm, message in batch.lost
                ],
            )

    def _add(self, added: list[OutboxRow]) -> None:
        rows, at = list(_runs(added)), 0
        while at < len(rows):
            count = next(count for count in _ROWS_AT_ONCE if count <= len(rows) - at)
            self._db.execute(_INSERT[count], [*itertools.chain.from_iterable(rows[at : at + count])])
            at += count

    def limit_pages(self, pages: int) -> int:
        """Cap the file at so many pages, at least its present ones, as a full disk would. Returns the cap before."""
        before = int(self._db.execute("pragma max_page_count").fetchone()[0])
        self._db.execute(f"pragma max_page_count={pages or 1}")
        return before

    def close(self) -> None:
        """Close the file; this folds the log into it."""
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
