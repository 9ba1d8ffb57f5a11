"""Deletes the rows of removed messages, in the caller's transaction. Everything raises ``sqlite3.Error``."""

import sqlite3
from collections.abc import Callable, Sequence

from dep2p.storage.sqlite.history import remove_index
from dep2p.storage.sqlite.integrity import is_damage
from dep2p.storage.sqlite.segments import (
    INSERT,
    NUMBERS_OF,
    SEQ_MASK,
    UNCOUNT,
    Segment,
    is_block,
    last_of,
    numbers_around,
    segment_ids,
    span,
    without,
)
from dep2p.storage.sqlite.sound_rows import of_partition


class RowRemoval:
    """The removals of one file. After an error at a damaged page of a history, the next attempt passes that page."""

    def __init__(self, is_history: Callable[[int], bool]) -> None:
        self._is_history = is_history
        self.undeletable: dict[int, int] = {}
        """By partition, the number up to which trimmed rows stay in the file. It is replaced, and never changed."""

    def cut(self, db: sqlite3.Connection, partition: int, low: int, high: int) -> None:
        """Remove messages from the middle of a log. A segment at an end of the range is written again without them."""
        gone: list[tuple[int]] = []
        remaining: list[Segment] = []
        count = size = 0
        for row in numbers_around(db, partition, low, high):
            if is_block(row) and partition in self.undeletable:
                continue
            if row[0] & SEQ_MASK < low or last_of(row) > high:
                if is_block(row):  # it stays until all of it is removed
                    continue
                parts = without(db.execute("select * from segments where id = ?", (row[0],)).fetchone(), low, high)
                if parts is None:  # it stays, so that a reader reports its other messages as damaged
                    continue
                remaining += parts
            items, of = span(*row) or (0, 0)
            gone.append((row[0],))
            count += items
            size += of
        try:
            db.executemany("delete from segments where id = ?", gone)
        except sqlite3.Error as error:
            if is_damage(error):  # from now on, its blocks stay until a trim reaches them
                self.undeletable = {partition: 0, **self.undeletable}
            raise
        db.executemany(INSERT, remaining)
        count -= sum([each.items for each in remaining])
        size -= sum([each.body_bytes for each in remaining])
        db.execute(UNCOUNT, (count, size, partition))

    def trim(self, db: sqlite3.Connection, trims: dict[int, int], rows_max: int) -> dict[int, int]:
        """Remove up to about this many messages, by whole segments; return the trims that are not complete.

        A partition that was removed is trimmed as a whole, up to `SEQ_MASK`: a very large one takes many steps, too.
        """
        left = rows_max
        unfinished: dict[int, int] = {}
        for partition, up_to in trims.items():
            if left <= 0:
                unfinished[partition] = up_to
                continue
            count, is_complete = self._trim_partition(db, partition, up_to, left)
            left -= count
            if not is_complete:
                unfinished[partition] = up_to
            if up_to == SEQ_MASK and partition not in unfinished:
                if remove_index(db, partition):
                    unfinished[partition] = up_to
                else:
                    db.execute("delete from partitions where partition = ?", (partition,))
        return unfinished

    def _trim_partition(self, db: sqlite3.Connection, partition: int, up_to: int, most: int) -> tuple[int, bool]:
        """Return how many messages it has removed, and whether that was all."""
        stuck = self.undeletable.get(partition, -1)
        passed: list[Sequence[int]] = []
        count = size = 0
        is_complete = True
        try:
            rows = (
                db.execute(NUMBERS_OF, (*segment_ids(partition, stuck + 1, up_to), most + 1)) if stuck < up_to else ()
            )
            for row in of_partition(rows, partition):
                if last_of(row) > up_to:
                    break
                if count >= most:
                    is_complete = False
                    break
                items, of = span(*row) or (0, 0)
                passed.append(row)
                count += items
                size += of
            if passed:
                db.execute("delete from segments where id between ? and ?", (passed[0][0], passed[-1][0]))
                db.execute(UNCOUNT, (count, size, partition))
        except sqlite3.Error as error:
            if is_damage(error) and self._is_history(partition):
                until = max(stuck + 1, last_of(passed[-1])) if passed else up_to
                self.undeletable = {**self.undeletable, partition: until}
            raise
        return max(count, len(passed)), is_complete
