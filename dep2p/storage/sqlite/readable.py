"""Reads what is left of a damaged row or table, for a salvage that an operator has asked for.

A lost message keeps its number, as an entry without meta and body. Queues and sessions then skip and report it like any
message with a wrong checksum, and the file needs no newer format. Everything raises ``sqlite3.Error``, but not for
damage.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import IO, Any, Final

from dep2p.base.files.checksums import row_sum
from dep2p.protocols.queues.records import MessageRow
from dep2p.storage.queue_store import DAMAGED_META
from dep2p.storage.sqlite.integrity import unless_damaged
from dep2p.storage.sqlite.raw_segments import RawSegments
from dep2p.storage.sqlite.segments import ROWS, SEQ_MASK, Bodies, emptied_seqs, first_id, segment_ids

EXPENDABLE_TABLES: Final = {
    "dead": "dead letters",
    "done": "acknowledgements (finished messages may come again)",
    "states": "attempt counts and delays (their messages may come early)",
    "tally": "",
    "starts": "",
}
"""The tables without which no waiting message is lost, and what their rows are to a user."""


def raw_segments(db: sqlite3.Connection, file: IO[bytes]) -> RawSegments:
    """Fold the log into the file of a connection, and return a reader of its pages."""
    is_busy = db.execute("pragma wal_checkpoint").fetchone()[0]
    page_bytes, pages, has_map = (
        db.execute(f"pragma {name}").fetchone()[0] for name in ("page_size", "page_count", "auto_vacuum")
    )
    return RawSegments(file, page_bytes, pages if has_map and not is_busy else 0)


def messages_of(row: Sequence[object]) -> list[MessageRow]:
    """Return the messages of a segment. The damaged ones have `DAMAGED_META`."""
    return list(Bodies(0).unpack(row, 0, SEQ_MASK))


def hidden_messages(raw: RawSegments, partition: int, seqs: range) -> Iterator[MessageRow]:
    """Yield a message for each number that SQLite cannot read. Those that are not found have `DAMAGED_META`."""
    rows = raw.covering(*segment_ids(partition, seqs.start, seqs.stop - 1))
    found = chain.from_iterable(map(messages_of, rows))
    message = next(found, None)
    for seq in seqs:
        while message is not None and message.seq < seq:
            message = next(found, None)
        yield message if message is not None and message.seq == seq else MessageRow(partition, seq, DAMAGED_META, b"")


def is_given_up(db: sqlite3.Connection, partition: int, seq: int) -> bool:
    """Whether a salvage has left only the number of a message."""
    row_id = first_id(db, partition, seq)
    row = db.execute(ROWS, (row_id, row_id)).fetchone()
    return row is not None and seq in emptied_seqs(row)


def readable_rows(db: sqlite3.Connection, table: str) -> Iterator[Sequence[Any]]:
    """Yield the rows with a right checksum before the first damaged page and after the last, some of them twice."""
    keys = [name for (name,) in db.execute("select name from pragma_table_info(?) where pk order by pk", (table,))]
    for direction in ("asc", "desc"):
        order = ", ".join(f'"{key}" {direction}' for key in keys)
        yield from filter(_has_right_sum, _until_damage(db, f'select * from "{table}" order by {order}'))


def _until_damage(db: sqlite3.Connection, query: str) -> Iterator[Sequence[Any]]:
    count = 0
    with unless_damaged():
        for row in db.execute(query):
            count += 1
            yield row
    with unless_damaged():  # Python reads one row ahead, and drops the last sound one with the error
        yield from db.execute(f"{query} limit 1 offset {count}")


def _has_right_sum(row: Sequence[Any]) -> bool:
    *fields, total = row
    numbers = tuple(each for each in fields if isinstance(each, int))
    return bool(total == row_sum(numbers, *fields[len(numbers) :]))
