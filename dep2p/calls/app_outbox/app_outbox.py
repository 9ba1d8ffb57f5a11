"""Publishing inside the app's own database transaction: a row in the app's database now, a message in the queue soon.

``publish_in`` writes a row with the app's connection: it is there if, and only if, the app's transaction commits. The
relay takes rows, numbers them in the same database, publishes each batch under its number, and removes it. A batch that
was published and not removed (a crash between the two) is published again under the same number, which the queue
answers with the ids of the first time: every committed row becomes exactly one message. Why not one transaction over
both: docs/design/queues.md.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, Unpack, cast
from weakref import WeakKeyDictionary

from dep2p.base.arguments import check_number, check_text
from dep2p.base.encoding.bodies import Payload, encode_with_options
from dep2p.base.files.checksums import row_sum
from dep2p.base.mistake_warnings import listed
from dep2p.calls.app_outbox.connections import SQLITE, AppConnection, app_connection
from dep2p.calls.app_outbox.tables import checked_table, column_names, create_tables
from dep2p.errors import (
    MessageTooLargeError,
)
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.names import check_name
from dep2p.protocols.queues.options import MessageOptions

DEFAULT_TABLE: Final = "dep2p_outbox"
_COLUMNS: Final = ("queue", "attributes", "body", "checksum")
NO_TRANSACTION: Final = "the outbox was called outside a transaction, where a rollback cannot take the message back"
_tables_with_checksum: Final[WeakKeyDictionary[object, dict[str, bool]]] = WeakKeyDictionary()
"""By connection to PostgreSQL, where asking costs a round trip and a failed insert would end the app's transaction."""


def create_outbox(connection: object, *, table: str = DEFAULT_TABLE) -> None:
    """Create the outbox's two tables in the app's database if they do not exist, in the connection's transaction.
    Tables in an older format are upgraded. Several programs may call this at once.

    ``connection``: a connection of `sqlite3`, `psycopg`, `psycopg2`, Django or SQLAlchemy, or a session of SQLAlchemy.
    Raises ``ValueError`` (another kind of connection, or an invalid table name), StoreError (the tables are from a
    later release), and the database's own errors.
    """
    db = app_connection(connection)
    create_tables(db.database, db.run, table)
    _tables_with_checksum.clear()


def publish_in(
    connection: object,
    queue: str,
    body: Payload,
    *,
    table: str = DEFAULT_TABLE,
    **options: Unpack[MessageOptions],
) -> None:
    """Publish a message if and only if the connection's transaction commits. Blocks like any call on the connection,
    and may be called from any thread.

    Create the tables first with `create_outbox`. The app commits or rolls back itself. A relay (``queues.relay(…)``)
    that runs on the same database then puts the message into the queue exactly once, in the order of these calls within
    a transaction. ``options`` are those of :class:`MessageOptions`; ``delay_s`` counts from the relaying.

    ``connection`` is as for `create_outbox`, and must be in a transaction, or begin one by itself. Otherwise the call
    raises ``ValueError``.

    Raises ``ValueError`` (an invalid name or option, or another kind of connection), and the database's own errors.
    """
    insert_row(connection, table, outbox_row(table, queue, body, options))


def insert_row(connection: object, table: str, row: Sequence[object]) -> None:
    """Write the result of `outbox_row` in the transaction of a blocking connection."""
    db = app_connection(connection)
    if db.autocommits:
        raise ValueError(f"{NO_TRANSACTION}: {db.remedy}")
    if _may_have_checksum(db, table):
        try:
            db.run(insert_statement(table, db.mark), row)
            return
        except Exception as error:  # each framework wraps the driver's error in a class of its own
            if db.database != SQLITE or "no column named checksum" not in str(error):
                raise
    db.run(insert_statement(table, db.mark, _COLUMNS[:-1]), row[:-1])


def insert_statement(table: str, mark: str, columns: Sequence[str] = _COLUMNS) -> str:
    """Return the statement that writes the result of `outbox_row`."""
    marks = ", ".join(mark.format(position + 1) for position in range(len(columns)))
    return f"insert into {table} ({', '.join(columns)}) values ({marks})"


def outbox_row(table: str, queue: str, body: Payload, options: MessageOptions) -> tuple[str, bytes, bytes, int]:
    """Check the arguments of a publish; return its queue, attributes, body and checksum. Raises ``ValueError``."""
    checked_table(table)
    check_name(queue)
    if key := options.get("key"):  # the queue would refuse the row, long after the app's commit
        check_text(key, "key")
    if isinstance(delay_s := cast(object, options.get("delay_s")), timedelta):
        check_number(delay_s, "delay_s")
    encoded = bytes(encode_with_options(body, options))
    try:
        if "tags" in options:
            options["tags"] = listed("tags", options["tags"])
        attributes = encode_options(**options)
    except MessageTooLargeError as error:
        raise ValueError(f"the message's attributes are too large: {error}") from None
    return queue, attributes, encoded, row_checksum(queue, attributes, encoded)


def row_checksum(queue: object, attributes: object, body: object) -> int:
    """Return the checksum of a row, whose values may have any type if it is damaged."""
    return row_sum((), queue.encode() if isinstance(queue, str) else None, attributes, body)


def _may_have_checksum(db: AppConnection, table: str) -> bool:
    """SQLite is not asked: a read before the first write of a transaction could make that write fail as busy."""
    if db.database == SQLITE:
        return True
    known = _tables_with_checksum.setdefault(db.driver, {})
    if table not in known and (present := column_names(db.database, db.run, table)):
        known[table] = "checksum" in present
    return known.get(table, True)
