"""Splits the removals of a batch into steps that fit into the write-ahead log of a full disk.

SQLite writes each page that it empties to the log, so one large removal would need the room that it is to free.
"""

import sqlite3
from collections.abc import Iterator
from itertools import batched
from typing import Final

from dep2p.protocols.queues.records import RETAINED_KEY, StoreBatch
from dep2p.storage.sqlite.segments import NUMBERS_OF, last_of, segment_ids

_ROWS: Final = 64
"""Even with a page or two for each row, they fit into the log's reserve."""
_KEYS: Final = {"done": "channel, partition, low", "states": "channel, partition, seq", "dead": "channel, id"}


def early_deletions(db: sqlite3.Connection, batch: StoreBatch) -> Iterator[tuple[str, tuple[tuple[object, ...], ...]]]:
    """Yield statements, with their rows, that delete what the batch deletes anyway. Raises ``sqlite3.Error``.

    A crash before the batch itself then leaves part of what was to go, and a finished job may run again.
    """
    ranges: list[tuple[str, str, tuple[int, ...]]] = []
    for table, number in ("done", "low"), ("states", "seq"):
        ranges += [(table, "partition = ?", (each,)) for each in batch.partitions_removed]
        for key, change in batch.cursors.items():
            if change.is_reset:
                ranges.append((table, "channel = ? and partition = ?", key))
            else:
                ranges.append(
                    (table, f"channel = ? and partition = ? and {number} <= ?", (*key, change.cursor.ack_floor))
                )
    ranges += [(table, "channel = ?", (each,)) for table in _KEYS for each in batch.channels_removed]
    for table, condition, values in ranges:
        keys = db.execute(f"select {_KEYS[table]} from {table} where {condition}", values).fetchall()
        yield from _by_key(table, _KEYS[table], keys)
    yield from _by_key("dead", _KEYS["dead"], [*batch.dead_removed])
    removed = (key for key, value in batch.definitions.items() if value is None and key.startswith(RETAINED_KEY))
    yield from _by_key("definitions", "key", [(key,) for key in removed])


def _by_key(
    table: str, columns: str, keys: list[tuple[object, ...]]
) -> Iterator[tuple[str, tuple[tuple[object, ...], ...]]]:
    statement = f"delete from {table} where ({columns}) = (?{', ?' * columns.count(',')})"
    return ((statement, each) for each in batched(keys, _ROWS, strict=False))


def growing_gaps(db: sqlite3.Connection, batch: StoreBatch) -> Iterator[StoreBatch]:
    """Yield batches that make the gaps of a batch, some rows at a time. Raises ``sqlite3.Error``."""
    for partition, gaps in batch.gaps.items():
        for low, high in gaps:
            if low <= batch.trims.get(partition, 0) or partition in batch.partitions_removed:
                continue
            rows = db.execute(NUMBERS_OF, (*segment_ids(partition, low, high), -1)).fetchall()
            for end in sorted({high, *(min(high, last_of(row)) for row in rows[_ROWS::_ROWS])}):
                yield StoreBatch(gaps={partition: [(low, end)]})
