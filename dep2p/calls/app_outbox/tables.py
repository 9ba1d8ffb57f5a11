"""The two tables of an app's outbox: how they are created, and upgraded from earlier releases."""

import re
from typing import Final

from msgspec import convert

from dep2p.base.files.formats import APP_OUTBOX
from dep2p.calls.app_outbox.connections import POSTGRES, SQLITE, RunStatement

_TABLE: Final = re.compile(r"[a-z_][a-z0-9_]{0,39}")
_FORMAT_COLUMNS: Final = (
    f"format integer not null default {APP_OUTBOX.version}, "
    f"oldest_reader text not null default '{APP_OUTBOX.oldest_reader}'"
)
"""Tables from before these columns are otherwise the same, and stay as they are: a relay need not own its tables."""
_RELAY: Final = (
    "(one integer primary key check (one = 1), publisher {bytes} not null, next {number} not null, "
    f"owner {{bytes}} not null, {_FORMAT_COLUMNS})"
)
_MESSAGES: Final = (
    "(id {id}, queue text not null, attributes {bytes} not null, body {bytes} not null, batch {number}, error text, "
    "destination text not null default '', checksum bigint)"
)
_LATER_COLUMNS: Final = {"destination": "text not null default ''", "checksum": "bigint"}
_TYPES: Final = {
    SQLITE: {"id": "integer primary key autoincrement", "bytes": "blob", "number": "integer"},
    POSTGRES: {"id": "bigint generated always as identity primary key", "bytes": "bytea", "number": "bigint"},
}
_COLUMN_NAMES: Final = {
    SQLITE: "select name from pragma_table_info('{}')",
    POSTGRES: "select attname::text from pg_attribute where attrelid = to_regclass('{}')",
}
"""Reading the catalog needs no right to the table, and takes no lock on which two upgrades could deadlock."""
_CREATE_IN_POSTGRES: Final = """do $$ begin
    if to_regclass(quote_ident(current_schema()) || '.{table}') is null then {statements}; end if;
exception
    when duplicate_table or duplicate_object or unique_violation then null;
    when insufficient_privilege then if to_regclass('{table}') is null then raise; end if;
end $$"""
"""``if not exists`` would fail beside a transaction that creates the same table, and without the right to create it."""


def checked_table(table: str) -> str:
    """Return a name that is safe in a statement. Raises ``ValueError``."""
    if not _TABLE.fullmatch(table):
        raise ValueError(
            f"the table name {table[:60]!r} is not allowed: 1 to 40 lower-case letters, digits and underscores"
        )
    return table


def column_names(database: str, run: RunStatement, table: str) -> list[object]:
    """Return nothing for a table that the transaction does not see."""
    rows = run(_COLUMN_NAMES[database].format(table), ())
    return [name.decode() if isinstance(name, bytes) else name for (name,) in rows]


def create_tables(database: str, run: RunStatement, table: str) -> None:
    """Create or upgrade the tables; others may do so at the same time. Raises LaterReleaseError."""
    relay = f"{checked_table(table)}_relay"
    _create(database, run, relay, _RELAY)
    if "format" in column_names(database, run, relay):
        for row in run(f"select format, oldest_reader from {relay} where format > {APP_OUTBOX.version}", ()):
            APP_OUTBOX.check(f"the outbox table {table!r}", *convert(row, tuple[int, str]))
    # The index lets a relay skip refused rows. PostgreSQL gets it only with a new table: building it blocks the app.
    index = f"create index if not exists {table}_waiting on {table} (id) where error is null"
    _create(database, run, table, _MESSAGES, index)
    present = column_names(database, run, table)
    for name, kind in _LATER_COLUMNS.items():
        if present and name not in present:
            _add_column(database, run, f"alter table {table} add column {name} {kind}")


def _create(database: str, run: RunStatement, table: str, columns: str, *indexes: str) -> None:
    definition = f"{table} {columns.format_map(_TYPES[database])}"
    if database == POSTGRES:
        statements = "; ".join([f"create table {definition}", *indexes])
        run(_CREATE_IN_POSTGRES.format(table=table, statements=statements), ())
    else:
        for statement in (f"create table if not exists {definition}", *indexes):
            run(statement, ())


def _add_column(database: str, run: RunStatement, statement: str) -> None:
    """A role that does not own the table goes on without the column."""
    if database == POSTGRES:
        run(f"do $$ begin {statement}; exception when insufficient_privilege or duplicate_column then null; end $$", ())
        return
    try:
        run(statement, ())
    except Exception as error:  # each framework wraps the driver's error in a class of its own
        if "duplicate column name" not in str(error):
            raise
