"""The app's side of the outbox for asynchronous connections. The tables and the relay are those of app_outbox.py."""

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Unpack

import anyio.from_thread
import anyio.to_thread

from dep2p.base.encoding.bodies import Payload
from dep2p.calls.app_outbox.app_outbox import (
    DEFAULT_TABLE,
    NO_TRANSACTION,
    create_outbox,
    insert_row,
    insert_statement,
    outbox_row,
)
from dep2p.calls.app_outbox.connections import (
    BEGIN_FIRST,
    POSTGRES,
    SQLITE,
    Rows,
    by_class,
    libpq_autocommits,
    plain_rows,
    sqlite_autocommits,
    tuple_rows,
)
from dep2p.calls.app_outbox.tables import create_tables
from dep2p.protocols.queues.options import MessageOptions


async def _run_with_cursor(row_factory: object, connection: Any, statement: str, values: Sequence[object]) -> Rows:
    async with connection.cursor() as cursor:
        cursor.row_factory = row_factory
        await cursor.execute(statement, values)
        return plain_rows(await cursor.fetchall()) if statement.startswith("select") else []


async def _run_with_asyncpg(connection: Any, statement: str, values: Sequence[object]) -> Rows:
    return plain_rows(await connection.fetch(statement, *values))


def _asyncpg_autocommits(connection: Any) -> bool:
    return not connection.is_in_transaction()


class _AsyncDriver(NamedTuple):
    """Its fields are those of `AppConnection`, as functions of a connection."""

    database: str
    mark: str
    run: Callable[[Any, str, Sequence[object]], Coroutine[Any, Any, Rows]]
    autocommits: Callable[[Any], bool]


_ASYNCPG: Final = _AsyncDriver(POSTGRES, "${}", _run_with_asyncpg, _asyncpg_autocommits)
_DRIVERS: Final = {
    "psycopg.AsyncConnection": _AsyncDriver(POSTGRES, "%s", partial(_run_with_cursor, tuple_rows), libpq_autocommits),
    "aiosqlite.Connection": _AsyncDriver(SQLITE, "?", partial(_run_with_cursor, None), sqlite_autocommits),
    "asyncpg.Connection": _ASYNCPG,
    "asyncpg.PoolConnectionProxy": _ASYNCPG,
}
"""A pool is none of them: it would run the statement outside the app's transaction."""
_SQLALCHEMY: Final[dict[str, Callable[[Any], Any]]] = {
    "sqlalchemy.AsyncConnection": lambda connection: connection,
    "sqlalchemy.AsyncSession": lambda session: session,
    "sqlalchemy.async_scoped_session": lambda registry: registry(),
}
"""Each returns the object whose ``run_sync`` calls a function with its blocking counterpart."""


def _driver(connection: object) -> _AsyncDriver:
    if found := by_class(_DRIVERS, connection):
        return found
    raise ValueError(
        f"{type(connection).__module__}.{type(connection).__name__} is not an asynchronous connection of psycopg, "
        "asyncpg, aiosqlite or SQLAlchemy, or an AsyncSession. For a blocking one use publish_in and create_outbox; "
        "from a pool or an engine, acquire a connection first"
    )


async def create_outbox_async(connection: object, *, table: str = DEFAULT_TABLE) -> None:
    """Like `create_outbox`, but for a ``psycopg.AsyncConnection``, a connection of `asyncpg` or `aiosqlite`, or
    SQLAlchemy's ``AsyncSession`` or ``AsyncConnection``."""
    if current := by_class(_SQLALCHEMY, connection):
        await current(connection).run_sync(create_outbox, table=table)
        return
    driver = _driver(connection)

    def run(statement: str, values: Sequence[object]) -> Rows:
        return anyio.from_thread.run(driver.run, connection, statement, values)

    await anyio.to_thread.run_sync(create_tables, driver.database, run, table)


async def publish_in_async(
    connection: object, queue: str, body: Payload, *, table: str = DEFAULT_TABLE, **options: Unpack[MessageOptions]
) -> None:
    """Like `publish_in`, but for the connections of `create_outbox_async`. Call that first, to create the tables or to
    upgrade those in an older format.

    Outside a transaction it raises ``ValueError``.
    """
    row = outbox_row(table, queue, body, options)
    if current := by_class(_SQLALCHEMY, connection):
        await current(connection).run_sync(insert_row, table, row)
        return
    driver = _driver(connection)
    if driver.autocommits(connection):
        raise ValueError(f"{NO_TRANSACTION}: {BEGIN_FIRST}")
    await driver.run(connection, insert_statement(table, driver.mark), row)
