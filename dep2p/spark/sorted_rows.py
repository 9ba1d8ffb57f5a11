"""Sorts the rows of a task on its disk, so that another attempt finds them at the same positions."""

import hashlib
import sqlite3
import zlib
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple


class SinkRow(NamedTuple):
    """A message, with its fields in the order by which rows are sorted."""

    logical_partition: int
    """It comes first so that the rows of each shard are adjacent."""
    key: str
    order: int
    body: bytes
    headers: bytes
    """Encoded as attributes."""

    @property
    def size_bytes(self) -> int:
        """About what the row adds to a publish."""
        return len(self.body) + len(self.key) + len(self.headers)


class RowDigests(NamedTuple):
    """What must be equal in two attempts. A *long key* has more rows than one publish takes."""

    keys: bytes
    """Covers the keys and their numbers of rows."""
    long_keys: bytes
    """Also covers the values of long keys, in their order."""
    long_keys_end: int
    """The position after the last row of a long key."""


class SortedRows:
    """Rows in a temporary SQLite database, which needs a few MB of memory and vanishes with its process."""

    def __init__(self) -> None:
        self.count: int = 0
        self.body_bytes_max: int = 0
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE rows (size, checksum, part, key, rank, body, headers)")

    def close(self) -> None:
        """Remove the rows."""
        self._database.close()

    def add(self, rows: Iterable[SinkRow]) -> None:
        """Store rows. Raises ``sqlite3.OperationalError`` if the disk is full."""
        cells = ((row.size_bytes, zlib.crc32(row.body + row.headers), *row) for row in rows)
        self._database.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, ?)", cells)
        totals = self._database.execute("SELECT count(*), ifnull(max(length(body)), 0) FROM rows")
        self.count, self.body_bytes_max = totals.fetchone()

    def after(self, position: int) -> Iterator[SinkRow]:
        """Return the rows in their order, without the first ``position``."""
        query = "SELECT part, key, rank, body, headers FROM rows ORDER BY 1, 2, 3, 4, 5 LIMIT -1 OFFSET ?"
        return map(SinkRow._make, self._database.execute(query, [position]))

    def digests(self, chunk_rows: int, chunk_bytes: int) -> RowDigests:
        """Return the digests, for publishes of at most this size."""
        keys, values, position, end = hashlib.sha256(), hashlib.sha256(), 0, 0
        rows = self._database.execute("SELECT key, size, checksum FROM rows ORDER BY part, key, rank")
        for key, of_key in groupby(rows, itemgetter(0)):
            count = size_bytes = chained = 0
            for _, size, checksum in of_key:
                count, size_bytes, chained = count + 1, size_bytes + size, zlib.crc32(b"%d," % checksum, chained)
            position += count
            keys.update(f"{count} {len(key)} {key}".encode())
            if key and count > 1 and (count > chunk_rows or size_bytes > chunk_bytes):
                values.update(b"%d," % chained)
                end = position
        return RowDigests(keys.digest(), keys.digest() + values.digest(), end)
