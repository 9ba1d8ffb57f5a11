"""One interface to the blocking connections and sessions that apps hand to the outbox.

They are recognized by the names of their classes, so that none of their libraries is imported.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final, NamedTuple

Rows = list[tuple[object, ...]]
RunStatement = Callable[[str, Sequence[object]], Rows]
"""Runs a statement with its values. Only a statement that begins with "select" returns rows."""

SQLITE: Final = "sqlite"
POSTGRES: Final = "postgresql"
_IDLE: Final = 0
"""The status that libpq gives a connection outside a transaction."""
_MARKS: Final = {"qmark": "?", "format": "%s", "pyformat": "%s", "numeric_dollar": "${}", "numeric": ":{}"}
"""The placeholder for each parameter style of SQLAlchemy's drivers."""
BEGIN_FIRST: Final = "begin one first. With SQLAlchemy or Django, pass their session or connection, not the driver's"


class AppConnection(NamedTuple):
    """An app's connection, for the length of one call."""

    database: str
    mark: str
    """The placeholder of a value, in which ``{}`` stands for its position."""
    run: RunStatement
    driver: object
    """The driver's own connection, which outlives the call."""
    autocommits: bool
    """Whether an insert would be committed at once."""
    remedy: str
    """How to begin a transaction."""


def by_class[T](known: Mapping[str, T], connection: object) -> T | None:
    """Look up the class of a connection, and its base classes, as "package.Class"."""
    for each in connection.__class__.__mro__:  # unlike type(), this sees through the proxies of tracing libraries
        if (found := known.get(f"{each.__module__.partition('.')[0]}.{each.__name__}")) is not None:
            return found
    return None


def sqlite_autocommits(connection: Any) -> bool:
    """For sqlite3 and aiosqlite, which by default begin a transaction before an insert."""
    if connection.in_transaction:
        return False
    return connection.isolation_level is None or getattr(connection, "autocommit", None) is True


def libpq_autocommits(connection: Any) -> bool:
    """For psycopg and psycopg2."""
    return bool(connection.autocommit and connection.info.transaction_status == _IDLE)


def plain_rows(rows: Iterable[Any]) -> Rows:
    """Return tuples, also where the app has asked its driver for mappings."""
    return [tuple(row.values() if hasattr(row, "values") else row) for row in rows]


def tuple_rows(_cursor: object) -> Callable[[Sequence[object]], tuple[object, ...]]:
    """A row factory of psycopg, in place of the app's."""
    return tuple


def _run(new_cursor: Callable[[], Any], statement: str, values: Sequence[object]) -> Rows:
    with closing(new_cursor()) as cursor:
        cursor.execute(statement, values)
        return plain_rows(cursor.fetchall()) if statement.startswith("select") else []


def _of_sqlite(connection: Any) -> AppConnection:
    def new_cursor() -> object:
        cursor = connection.cursor()
        cursor.row_factory = None
        return cursor

    return AppConnection(
        SQLITE, "?", partial(_run, new_cursor), connection, sqlite_autocommits(connection), BEGIN_FIRST
    )


def _of_psycopg(connection: Any) -> AppConnection:
    run = partial(_run, partial(connection.cursor, row_factory=tuple_rows))
    return AppConnection(POSTGRES, "%s", run, connection, libpq_autocommits(connection), BEGIN_FIRST)


def _of_psycopg2(connection: Any) -> AppConnection:
    run = partial(_run, connection.cursor)
    return AppConnection(POSTGRES, "%s", run, connection, libpq_autocommits(connection), "turn autocommit off")


def _of_cursor(cursor: Any) -> AppConnection:
    return app_connection(cursor.connection)


def _of_django(connection: Any) -> AppConnection:
    database = _supported(connection.vendor)
    autocommits = connection.get_autocommit()  # also connects
    remedy = f"call it inside transaction.atomic(using={connection.alias!r})"
    return AppConnection(database, "%s", partial(_run, connection.cursor), connection.connection, autocommits, remedy)


def _of_sqlalchemy(connection: Any) -> AppConnection:
    # Statements go through SQLAlchemy, because with some drivers it sends BEGIN only with its own first statement.
    def run(statement: str, values: Sequence[object]) -> Rows:
        with connection.exec_driver_sql(statement, tuple(values)) as result:
            return plain_rows(result) if result.returns_rows else []

    database, style = _supported(connection.dialect.name), connection.dialect.paramstyle
    if style not in _MARKS:
        raise ValueError(f"a connection with paramstyle={style!r} is not supported: use the driver's default")
    if not connection.in_transaction():
        connection.begin()  # as the first statement would; an app's listener may send BEGIN here
    pooled = connection.connection
    driver = pooled.driver_connection
    autocommits = sqlite_autocommits(driver) if database == SQLITE else pooled.dbapi_connection.autocommit
    remedy = "use a session or connection whose isolation_level is not AUTOCOMMIT"
    return AppConnection(database, _MARKS[style], run, driver, autocommits, remedy)


def _of_session(session: Any) -> AppConnection:
    return _of_sqlalchemy(session.connection())


def _supported(database: str) -> str:
    if database not in (SQLITE, POSTGRES):
        raise ValueError(f"this is a connection to {database}, but an outbox must be in SQLite or PostgreSQL")
    return database


_ADAPTERS: Final[Mapping[str, Callable[[Any], AppConnection]]] = {
    "sqlite3.Connection": _of_sqlite,
    "sqlite3.Cursor": _of_cursor,
    "psycopg.Connection": _of_psycopg,
    "psycopg.Cursor": _of_cursor,
    "psycopg2.connection": _of_psycopg2,
    "psycopg2.cursor": _of_cursor,
    "django.ConnectionProxy": _of_django,
    "django.BaseDatabaseWrapper": _of_django,
    "sqlalchemy.Connection": _of_sqlalchemy,
    "sqlalchemy.Session": _of_session,
    "sqlalchemy.scoped_session": _of_session,
}
"""Pools and engines are left out: they would run the statement outside the app's transaction."""


def app_connection(connection: object) -> AppConnection:
    """Raises ``ValueError`` for anything but a supported blocking connection or session."""
    if adapter := by_class(_ADAPTERS, connection):
        return adapter(connection)
    kind = type(connection)
    is_async = inspect.iscoroutinefunction(getattr(connection, "execute", None))
    if is_async or kind.__module__.startswith(("aiosqlite", "asyncpg")):
        raise ValueError("this connection is asynchronous: await publish_in_async or create_outbox_async")
    raise ValueError(
        f"{kind.__module__}.{kind.__name__} is not supported: pass the connection of your transaction, from sqlite3, "
        "psycopg, psycopg2, Django or SQLAlchemy, or a session of SQLAlchemy"
    )
