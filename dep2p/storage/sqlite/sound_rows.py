"""Walks the rows of a partition past damaged pages. Everything raises ``sqlite3.Error``, but not for their damage.

A scan stops at a damaged page, or skips its rows without an error. But every number of a log is in a row, in a gap, or
among the few that no commit has used. So a walk notices what is missing, and finds the rows behind it by their numbers.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from msgspec import Struct

from dep2p.storage.sqlite.block_rows import data_of, gaps_in
from dep2p.storage.sqlite.integrity import malformed, unless_damaged
from dep2p.storage.sqlite.segments import (
    NUMBERS_OF,
    ROWS,
    SEQ_BITS,
    SEQ_MASK,
    first_id,
    is_block,
    last_of,
    numbers_around,
    segment_id,
    segment_ids,
    seqs_of,
    span,
)

_AT_OR_BEFORE: Final = "select id, items, bytes, sum from segments where id <= ? order by id desc limit 1"
_PROBES: Final = 16
"""The search for the end of a hole advances by one such part of its distance."""


class MissingRows(Struct, frozen=True):
    """Messages that were stored, and are in no row with sound numbers."""

    seqs: range
    is_unreadable: bool
    """Whether damaged pages hide them."""


def of_partition(rows: Iterable[Any], partition: int) -> Iterator[Any]:
    """Yield the rows of a scan. Raises for the stray ones of a damaged page: a zeroed row has the id 0."""
    for row in rows:
        if row[0] >> SEQ_BITS != partition:
            raise malformed("a row is out of order")
        yield row


class RowWalk:
    """Reads one partition. ``gaps_db``: a copy that has its gaps, if their table may be damaged."""

    def __init__(self, db: sqlite3.Connection, partition: int, gaps_db: sqlite3.Connection | None = None) -> None:
        self._db = db
        self._gaps_db = gaps_db or db
        self._partition = partition
        self._has_met_damage = False

    def rows(self, low: int, high: int) -> Iterator[Sequence[Any] | MissingRows]:
        """Yield the `ROWS` that have the messages of a range, and what is missing between them."""
        while low <= high:
            for row in self._adjacent(low, high):
                low = (row[0] & SEQ_MASK) + row[1]
                yield row
            if low > high:
                return
            if not (parts := gaps_in(self._gaps_db, self._partition, range(low, high + 1)).outside(low, high)):
                return
            low, end = parts[0]
            self._has_met_damage = False
            found = self._first_sound(low, end)
            hole = range(low, end + 1 if found is None else seqs_of(found).start)
            if hole and (self._has_met_damage or len(hole) > self._unused()):
                yield MissingRows(hole, self._has_met_damage)
            low = end + 1
            if found is not None:
                low = last_of(found) + 1
                yield (*found, None if is_block(found) else data_of(self._db, "segments", found[0]))

    def _adjacent(self, low: int, high: int) -> Iterator[Sequence[Any]]:
        """Scan for as long as all is in order."""
        db, wanted = self._db, segment_id(self._partition, low)
        with unless_damaged():
            for row in db.execute(ROWS, (first_id(db, self._partition, low), segment_id(self._partition, high))):
                if span(*row[:4]) is None or not row[0] <= wanted < row[0] + row[1]:
                    return
                wanted = row[0] + row[1]
                yield row

    def row_of(self, seq: int) -> Sequence[int] | None:
        """Return the numbers of the row that has a message, if they are sound."""
        wanted = segment_id(self._partition, seq)
        with unless_damaged():
            row = self._db.execute(_AT_OR_BEFORE, (wanted,)).fetchone()
            if row is None or span(*row) is not None:
                return row if row is not None and row[0] <= wanted < row[0] + row[1] else None
        self._has_met_damage = True
        return None

    def _first_sound(self, low: int, high: int) -> Sequence[int] | None:
        """Return the first row that has a message of a range."""
        with unless_damaged():  # where SQLite finds the next row, no probe may pass over it
            following = self._db.execute(NUMBERS_OF, (*segment_ids(self._partition, low, high), 1)).fetchone()
            if following is not None and span(*following) is not None and low < seqs_of(following).start <= high:
                high = seqs_of(following).start
        seq = low
        while (row := self.row_of(seq)) is None:
            if seq == high:
                return None
            seq = min(high, seq + 1 + (seq - low) // _PROBES)
        while seqs_of(row).start > low and (earlier := self.row_of(seqs_of(row).start - 1)) is not None:
            row = earlier
        return row

    def _unused(self) -> int:
        """Count the numbers that failed commits have left without a gap."""
        db, partition = self._db, self._partition
        query = "select last_seq, trimmed, items from partitions where partition = ?"
        last_seq, trimmed, items = db.execute(query, (partition,)).fetchone()
        removed = [
            (1, trimmed),
            *gaps_in(self._gaps_db, partition, range(trimmed + 1, last_seq + 1)).inside(trimmed + 1, last_seq),
        ]
        unused: int = last_seq - items - sum([high + 1 - low for low, high in removed])
        for low, high in removed:  # a row counts as a whole until all of it is removed
            with unless_damaged():
                for row in numbers_around(db, partition, low, high):
                    unused += min(high, last_of(row)) + 1 - max(low, seqs_of(row).start)
        return unused
