"""The tables of queues in MySQL and MariaDB, and the statements that differ from those for PostgreSQL."""

import functools
import re
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Final, LiteralString

import pymysql
from pymysql.constants import ER

from dep2p.base.files.formats import QUEUES_MYSQL, StoredFormat
from dep2p.errors import StoreError
from dep2p.storage.compression import PackedRow
from dep2p.storage.mysql.connection import MysqlConnection, code_of
from dep2p.storage.queue_store import GAPS_CHANNEL
from dep2p.storage.relational.dialect import SqlRow, Values
from dep2p.storage.shared_store import StoreOwner

TABLES: Final[dict[LiteralString, LiteralString]] = {
    "definitions": "key varbinary(3072) primary key, value longblob not null",
    "messages": "partition bigint, seq bigint, meta mediumblob not null, body longblob not null, size integer, "
    "primary key (partition, seq)",
    "partitions": "partition bigint primary key, last_seq bigint not null, trimmed bigint not null, "
    "items bigint not null, bytes bigint not null",
    "cursors": "channel bigint, partition bigint, floor bigint not null, handed_out bigint not null, "
    "primary key (channel, partition)",
    "done": "channel bigint, partition bigint, low bigint, high bigint not null, primary key (channel, partition, low)",
    "states": "channel bigint, partition bigint, seq bigint, attempts bigint not null, due_us bigint not null, "
    "history mediumblob not null, primary key (channel, partition, seq)",
    "dead": "channel bigint, id bigint, partition bigint not null, seq bigint not null, died_us bigint not null, "
    "attempts bigint not null, meta mediumblob not null, body longblob not null, history mediumblob not null, "
    "primary key (channel, id)",
    "last_dead": "channel bigint primary key, id bigint not null",
    "terms": "epoch bigint primary key, holder varchar(255) not null, since double not null, batch bigint not null",
    "owner": "id tinyint primary key, epoch bigint not null, batch bigint not null, version integer not null, "
    "oldest_reader varchar(64) not null, holder varchar(255) not null, renewed_at double not null, "
    "lease_s double not null",
}
"""The columns of each table. Times are Unix seconds."""
_REWRITES: Final = (
    (r"(?<!primary )\b(partition|key)\b", r"`\1`"),
    (r"on conflict\([^)]*\) do update set", "on duplicate key update"),
    (r"excluded\.(\w+)", r"values(\1)"),
    (r"= any\(%s\)", "in %s"),
    (r"extract\(epoch from (\w+)\)", r"\1"),
    (r"clock_timestamp\(\)", "(timestampdiff(microsecond, '1970-01-01', utc_timestamp(6)) / 1e6)"),
)
"""Replacements that turn the shared SQL statements into MySQL's dialect, applied in this order."""
_ROOM_BYTES: Final = 262_144
"""The part of a packet that stays free for a message's attributes, and for its history as a dead letter."""


@functools.lru_cache(1_024)
def _translated(query: str, prefix: str) -> str:
    for pattern, replacement in _REWRITES:
        query = re.sub(pattern, replacement, query)
    return query.replace("{s}.", prefix)


def body_bytes_max(db: MysqlConnection) -> int:
    """Return the largest body that fits into a statement, where each byte may take two."""
    return max(0, db.packet_bytes_max - _ROOM_BYTES) // 2


class MysqlSchema:
    """The tables of one store, whose names begin with ``prefix``. See `SqlDialect`."""

    stored_format: StoredFormat = QUEUES_MYSQL
    local_settings: LiteralString = "true"
    """MySQL has no settings for one transaction: `MysqlConnection` sets the timeouts for its session."""

    def __init__(self, prefix: str, location: str) -> None:
        self.prefix = prefix
        self.place: str = f"{location} (tables {prefix}*)"

    def rows(self, db: MysqlConnection, query: LiteralString, values: Values = ()) -> list[SqlRow]:
        """Run a query."""
        return db.rows(_translated(query, self.prefix), values)

    def change(self, db: MysqlConnection, query: LiteralString, values: Values = ()) -> int:
        """Run a statement."""
        return db.change(_translated(query, self.prefix), values)

    def change_each(self, db: MysqlConnection, query: LiteralString, rows: Sequence[Values]) -> None:
        """Run a statement for each row."""
        db.change_each(_translated(query, self.prefix), rows)

    def transaction(self, db: MysqlConnection, *, is_trial: bool = False) -> AbstractContextManager[object]:
        """Begin a transaction."""
        return db.transaction(is_trial=is_trial)

    def version(self, db: MysqlConnection) -> int:
        """Return the version of the tables, 0 without them. Raises LaterReleaseError."""
        try:
            found = self.rows(db, "select version, oldest_reader from {s}.owner")
        except pymysql.Error as error:
            if code_of(error) != ER.NO_SUCH_TABLE:
                raise
            return 0
        version, reader = found[0] if found else (0, "")
        QUEUES_MYSQL.check(f"the store in {self.place}", version, reader)
        return int(version)

    def prepare(self, db: MysqlConnection) -> None:
        """Create the tables. MySQL commits each at once, so the owner's row comes last and marks them as complete."""
        if self.version(db):
            return
        for name, columns in TABLES.items():
            self.change(db, f"create table if not exists {{s}}.{name}({columns}) engine=InnoDB row_format=dynamic")
        self.change(
            db,
            "insert into {s}.owner values(1, 0, 0, %s, %s, '', 0, 0) on conflict(id) do update set id = id",
            (QUEUES_MYSQL.version, QUEUES_MYSQL.oldest_reader),
        )

    def size_bytes(self, db: MysqlConnection) -> int:
        """Return the server's estimate, which MySQL may keep for a day."""
        query = (
            "select coalesce(sum(data_length + index_length), 0) from information_schema.tables "
            "where table_schema = database() and table_name in %s"
        )
        return int(db.rows(query, ([self.prefix + name for name in TABLES],))[0][0])

    def read_owner(self, db: MysqlConnection) -> StoreOwner:
        """Return the present owner."""
        query = "select epoch, holder, lease_s, clock_timestamp() - renewed_at, renewed_at from {s}.owner"
        ((term, holder, lease_s, silent_s, renewed_s),) = self.rows(db, query)
        return StoreOwner(term=term, peer=holder, silent_s=silent_s, renewed_unix_s=renewed_s, lease_s=lease_s)

    def raise_epoch(self, db: MysqlConnection, holder: str) -> tuple[int, int]:
        """End the present term."""
        self.change(db, "update {s}.owner set epoch = epoch + 1")
        ((epoch, batch),) = self.rows(db, "select epoch, batch from {s}.owner")
        query = "insert into {s}.terms(epoch, holder, since, batch) values(%s, %s, clock_timestamp(), %s)"
        self.change(db, query, (epoch, holder, batch))
        return epoch, batch

    def end_stalled(self, db: MysqlConnection) -> None:
        """Nothing to do: the server ends a session that is silent for a lease."""

    def add_messages(self, db: MysqlConnection, rows: Sequence[PackedRow]) -> None:
        """Insert messages. A statement that is too large would only end the connection, at each retry.

        The published size counts, since a dead letter is not compressed.
        """
        if (size := max(row.published_bytes for row in rows)) > body_bytes_max(db):
            refused = StoreError(
                f"the queues in {self.place} accept bodies of up to {body_bytes_max(db)} bytes, and this one has "
                f"{size}: raise max_allowed_packet on the server, and restart this node"
            )
            refused.is_about_batch = True
            raise refused
        query = "insert into {s}.messages(partition, seq, meta, body, size) values(%s,%s,%s,%s,%s)"
        self.change_each(db, query, rows)

    def remove_messages(self, db: MysqlConnection, partition: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Delete messages."""
        for low, high in ranges:
            self._remove(db, partition, low, high)

    def _remove(self, db: MysqlConnection, partition: int, low: int, high: int) -> int:
        these: LiteralString = "from {s}.messages where partition = %s and seq between %s and %s"
        ((count, size),) = self.rows(
            db, f"select count(*), sum(coalesce(size, length(body))) {these}", (partition, low, high)
        )
        if count:
            self.change(db, f"delete {these}", (partition, low, high))
            query = "update {s}.partitions set items = items - %s, bytes = bytes - %s where partition = %s"
            self.change(db, query, (count, int(size), partition))
        return int(count)

    def trim(self, db: MysqlConnection, partition: int, up_to: int, items_max: int) -> tuple[int, int | None]:
        """Trim a partition."""
        self.change(
            db,
            "insert into {s}.partitions(partition, last_seq, trimmed, items, bytes) values(%s, %s, %s, 0, 0) "
            "on conflict(partition) do update set trimmed = greatest(trimmed, excluded.trimmed), "
            "last_seq = greatest(last_seq, excluded.last_seq)",
            (partition, up_to, up_to),
        )
        query = "delete from {s}.done where channel = %s and partition = %s and low <= %s"
        self.change(db, query, (GAPS_CHANNEL, partition, up_to))
        ((first,),) = self.rows(db, "select min(seq) from {s}.messages where partition = %s", (partition,))
        if first is None:
            return 0, None
        reached = min(up_to, first + items_max - 1)
        return self._remove(db, partition, first, reached), reached
