"""The tables of a queues' file, version by version.

SQLite finds damage of its pages, not of their contents, so the rows have checksums.
"""

import sqlite3
from typing import Final

from dep2p.base.files.formats import QUEUES_SQLITE

SCHEMA_1: Final = """
create table definitions(key text primary key, value blob not null) without rowid;
create table messages(id integer primary key, packed integer not null, meta blob not null, body blob not null);
create table partitions(partition integer primary key, last_seq integer not null, trimmed integer not null,
    items integer not null, bytes integer not null);
create table cursors(channel integer not null, partition integer not null, floor integer not null,
    handed_out integer not null, primary key (channel, partition)) without rowid;
create table done(channel integer not null, partition integer not null, low integer not null, high integer not null,
    primary key (channel, partition, low)) without rowid;
create table states(channel integer not null, partition integer not null, seq integer not null,
    attempts integer not null, due_us integer not null, history blob not null,
    primary key (channel, partition, seq)) without rowid;
create table dead(channel integer not null, id integer not null, partition integer not null, seq integer not null,
    died_us integer not null, attempts integer not null, meta blob not null, body blob not null, history blob not null,
    primary key (channel, id)) without rowid;
"""
SCHEMA_2: Final = """
create table last_dead(channel integer primary key, id integer not null);
insert into last_dead select channel, max(id) from dead group by channel;
create table owner(clean integer not null);
insert into owner values (1);
"""
SCHEMA_3: Final = """
alter table messages rename column packed to form;
alter table definitions add column sum integer;
alter table partitions add column sum integer;
alter table cursors add column sum integer;
alter table done add column sum integer;
alter table states add column sum integer;
alter table dead add column sum integer;
drop table owner;
"""
"""Adds checksums (`dep2p.base.files.checksums.row_sum`); the migration fills in those of existing rows."""
_SCHEMA_4: Final = """
create table segments(id integer primary key, items integer not null, bytes integer not null, sum integer not null,
    data blob not null);
"""
"""Adds segments (segments.py); the migration moves the rows of ``messages`` there, and drops that table."""
_SCHEMA_5: Final = "create table reserve(id integer primary key, data blob not null);"
"""Adds rows that only hold pages, for the time when the disk is full (reserve.py)."""
MIGRATIONS: Final = (SCHEMA_1, SCHEMA_2, SCHEMA_3, _SCHEMA_4, _SCHEMA_5)
"""Statements that lead from version n to n + 1. Later versions need none: 6 allows the tables of `add_history`, and 7
allows null as a queue's option, which the queues' registry converts."""
_HISTORY: Final = (
    "create table index_pages(id integer primary key, sum integer not null, data blob not null)",
    "create table block_topics(id integer primary key, data blob not null)",
    "create trigger block_removed after delete on segments when old.sum >= 1 << 32 "
    "begin delete from block_topics where id = old.id; end",
)
SCHEMA_VERSION: Final = QUEUES_SQLITE.version


def has_history(db: sqlite3.Connection) -> bool:
    """Whether a file may have blocks, an index, and uncounted commits. Raises ``sqlite3.Error``."""
    return db.execute("select 1 from sqlite_master where name = 'index_pages'").fetchone() is not None


def add_history(db: sqlite3.Connection) -> None:
    """Allow them, in the caller's transaction. Only a capture needs them."""
    if not has_history(db):
        for statement in _HISTORY:
            db.execute(statement)
