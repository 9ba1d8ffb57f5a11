"""The tables of queues in PostgreSQL: their names, their creation, and their conversion from earlier releases."""

import logging
import zlib
from typing import Final, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from dep2p.errors import StoreLockedError
from dep2p.formats import QUEUES_POSTGRES

logger: logging.Logger = logging.getLogger("dep2p.storage")

Db = psycopg.Connection[TupleRow]

_TABLES: Final = """
create table {s}.owner(epoch bigint not null, batch bigint not null, version integer not null);
insert into {s}.owner values (0, 0, 1);
create table {s}.definitions(key text primary key, value bytea not null);
create table {s}.messages(partition bigint not null, seq bigint not null, meta bytea not null, body bytea not null,
    primary key (partition, seq));
create table {s}.partitions(partition bigint primary key, last_seq bigint not null, trimmed bigint not null,
    items bigint not null, bytes bigint not null);
create table {s}.cursors(channel bigint not null, partition bigint not null, floor bigint not null,
    handed_out bigint not null, primary key (channel, partition));
create table {s}.done(channel bigint not null, partition bigint not null, low bigint not null, high bigint not null,
    primary key (channel, partition, low));
create table {s}.states(channel bigint not null, partition bigint not null, seq bigint not null,
    attempts bigint not null, due_us bigint not null, history bytea not null, primary key (channel, partition, seq));
create table {s}.dead(channel bigint not null, id bigint not null, partition bigint not null, seq bigint not null,
    died_us bigint not null, attempts bigint not null, meta bytea not null, body bytea not null,
    history bytea not null, primary key (channel, id));
create table {s}.last_dead(channel bigint primary key, id bigint not null);
"""
_TERMS: Final = """
alter table {s}.owner add column holder text not null default '',
    add column renewed_at timestamptz not null default now(),
    add column lease_s double precision not null default 0;
create table {s}.terms(epoch bigint primary key, holder text not null, since timestamptz not null,
    batch bigint not null);
create table {s}.nodes(peer text primary key, seen_at timestamptz not null);
"""
"""The owner of the store. ``holder``: empty while there is none; ``batch`` of a term: the last written before it."""
_READER: Final = "alter table {s}.owner add column if not exists oldest_reader text not null default '';"
_MIGRATIONS: Final = (_TABLES, _TERMS, _READER)
"""Statements that lead from version n to n + 1."""
_EXISTS: Final = """
select exists(select 1 from pg_class where relnamespace = n.oid and relname = 'owner') from pg_namespace n
where nspname = %s
"""


class Schema:
    """The schema of one store. Queries name it, so that they depend on no ``search_path``."""

    def __init__(self, name: str, location: str) -> None:
        self.name = name
        self.quoted: str = sql.Identifier(name).as_string()
        self.place: str = f"{location} (schema {name})"
        self._lock = zlib.crc32(f"dep2p queues {name}".encode())
        """The advisory lock that dep2p 0.1 and 0.2 hold for as long as they are connected."""

    def qualify(self, query: LiteralString) -> bytes:
        """Put the schema's name in the place of each ``{s}``."""
        return query.replace("{s}", self.quoted).encode()

    def prepare(self, db: Db) -> None:
        """Create or convert the tables. Raises LaterReleaseError, and StoreLockedError while an earlier release has
        them. Tables of the current version need no right to create anything."""
        if self.version(db) >= QUEUES_POSTGRES.version:
            return
        with db.transaction():
            db.execute("select set_config('idle_in_transaction_session_timeout', '10s', true)")
            db.execute("select pg_advisory_xact_lock(%s)", (self._lock ^ 1,))  # nodes that start together take turns
            version = self.version(db)
            if version >= QUEUES_POSTGRES.version:
                return
            if db.execute("select pg_try_advisory_xact_lock(%s)", (self._lock,)).fetchone() != (True,):
                raise StoreLockedError(
                    f"the queues in {self.place} are in use by another process, of an earlier dep2p: stop it first"
                )
            self._migrate(db, version)
        if version:
            logger.warning(
                "converted the queues in %s from format %d to %d, which needs dep2p %s or later. Only the table owner "
                "has changed; the old one is kept as owner_before",
                self.place,
                version,
                QUEUES_POSTGRES.version,
                QUEUES_POSTGRES.oldest_reader,
            )

    def version(self, db: Db) -> int:
        """Return the version of the tables, 0 without them. Raises LaterReleaseError."""
        if db.execute(_EXISTS, (self.name,)).fetchone() != (True,):
            return 0
        query = "select version, to_jsonb(owner) ->> 'oldest_reader' from {s}.owner"
        version, reader = db.execute(self.qualify(query)).fetchone() or (0, None)
        QUEUES_POSTGRES.check(f"the store in {self.place}", version, reader)
        return int(version)

    def _migrate(self, db: Db, version: int) -> None:
        if version:
            db.execute(self.qualify("drop table if exists {s}.owner_before"))
            db.execute(self.qualify("create table {s}.owner_before as select * from {s}.owner"))
        elif db.execute(_EXISTS, (self.name,)).fetchone() is None:
            # "if not exists" would ask for the right to create schemas even where the schema is there.
            db.execute(self.qualify("create schema {s}"))
        for statements in _MIGRATIONS[version:]:
            db.execute(self.qualify(statements))
        db.execute(
            self.qualify("update {s}.owner set version = %s, oldest_reader = %s"),
            (QUEUES_POSTGRES.version, QUEUES_POSTGRES.oldest_reader),
        )
        if version:  # an earlier release that only lost its connection checks its epoch, not the version
            self.raise_epoch(db, "")

    def raise_epoch(self, db: Db, holder: str) -> tuple[int, int]:
        """End the present term. Returns the new epoch, and the last batch that was written before it."""
        query = (
            "with raised as (update {s}.owner set epoch = epoch + 1 returning epoch, batch) "
            "insert into {s}.terms select epoch, %s, clock_timestamp(), batch from raised returning epoch, batch"
        )
        epoch, batch = db.execute(self.qualify(query), (holder,)).fetchone() or (0, 0)
        return epoch, batch
