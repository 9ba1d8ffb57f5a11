"""Notices commits that a SQLite file has lost, which SQLite cannot: to it, a missing or cut log is a shorter history.

While a store is open, its table ``tally`` has one row: a random number for this run, and the commits and messages of
the run. Each commit that accepts something updates the row, and then writes the same numbers to ``NAME-tally`` beside
the file. That write is not synced: after a power failure it may lag, but it is never ahead of a commit that was on
disk. So a row that is behind it at the next start means lost commits, and the difference counts their messages.
Commits that leave the row as it is (uncounted.py) are added to it before that comparison.

The row is in the main file from the start of a run, and is deleted at a clean end. So a main file that was copied
without its log and without ``NAME-tally`` still shows that it is incomplete. Earlier releases ignore both.

The table ``starts`` counts the runs. The node's record has the same count, which exposes an older copy of the store.
"""

import contextlib
import logging
import os
import sqlite3
import struct
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.checksums import row_sum
from dep2p.base.seams import entropy
from dep2p.base.system.files import open_descriptor, write_at
from dep2p.control.losses import DataLoss
from dep2p.storage.sqlite.uncounted import find_uncounted
from dep2p.storage.sqlite.wal import has_log

logger: logging.Logger = logging.getLogger("dep2p.storage")

_RECORD: Final = struct.Struct(">3QI")


class _Counts(NamedTuple):
    run: int
    commits: int
    messages: int


def tally_of(path: Path) -> Path:
    """Return the path of the counts beside a file."""
    return path.with_name(path.name + "-tally")


def _summed(counts: _Counts) -> tuple[int, ...]:
    return (*counts, row_sum(tuple(counts)))


def _checked(fields: tuple[int, ...]) -> _Counts | None:
    counts = _Counts(*fields[:3])
    return counts if fields == _summed(counts) else None


def _stored(db: sqlite3.Connection) -> _Counts | None:
    """Return the row; None for a file that was closed cleanly, or that an earlier release made."""
    if not db.execute("select 1 from sqlite_master where name = 'tally'").fetchone():
        return None
    row = db.execute("select run, commits, messages, sum from tally").fetchone()
    return None if row is None else _checked(row)


def _write(db: sqlite3.Connection, counts: _Counts) -> None:
    db.execute("replace into tally values(1,?,?,?,?)", _summed(counts))


def mark_closed(db: sqlite3.Connection) -> None:
    """Note that a file is complete without a log: it is about to be closed, or is a copy. Raises ``sqlite3.Error``."""
    if _stored(db) is not None:
        db.execute("delete from tally")


def forget_starts(db: sqlite3.Connection) -> None:
    """Make a copy a store of its own, so that restoring it is not reported as an accident. Raises ``sqlite3.Error``."""
    db.execute("drop table if exists starts")


def _count_start(db: sqlite3.Connection) -> tuple[int, int]:
    db.execute("create table if not exists starts(one integer primary key, id, count, sum)")
    row = db.execute("select id, count, sum from starts").fetchone()
    start = (row[0], row[1] + 1) if row and row[2] == row_sum(row[:2]) else (entropy.randbits(53), 1)
    db.execute("replace into starts values(1,?,?,?)", (*start, row_sum(start)))
    return start


class Tally:
    """The counts of one run. Make it before the file is opened. ``what``: the store's messages, as users call them."""

    def __init__(self, path: Path, what: str) -> None:
        self._path = path
        self._what = what
        self._had_file = os.path.exists(path)
        self._had_log = has_log(path)
        self._counts = self._pending = _Counts(entropy.randbits(63), 0, 0)
        self._descriptor: int | None = None
        self._earlier: _Counts | None = None
        """All counts of the run before, whose row stays until `begin` succeeds."""
        self.start: tuple[int, int] | None = None
        """The store's id, and the number of this run; None if that could not be stored."""

    def loss(self, db: sqlite3.Connection) -> DataLoss | None:
        """Return what the file has lost of the run before. Writes nothing. Raises ``sqlite3.Error``."""
        try:
            told = _checked(_RECORD.unpack(read_bytes(tally_of(self._path))))
        except OSError, struct.error:
            told = None
        if not self._had_file:
            return None if told is None else self._lost("the file was deleted or moved away", None)
        stored = _stored(db)
        if stored is None:
            return None
        for each in find_uncounted(db).values():
            stored = _Counts(stored.run, stored.commits + each.commits, stored.messages + each.items)
        self._earlier = stored
        cause = "its write-ahead log is " + ("cut or damaged" if self._had_log else "missing")
        if told is None or told.run != stored.run:
            return None if self._had_log else self._lost(cause, None)
        if told.messages > stored.messages:
            return self._lost(cause, told.messages - stored.messages)
        if told.commits > stored.commits:
            return DataLoss(place=str(self._path), what="changes", cause=cause, count=told.commits - stored.commits)
        return None

    def _lost(self, cause: str, count: int | None) -> DataLoss:
        return DataLoss(place=str(self._path), what=self._what, cause=cause, count=count)

    def begin(self, db: sqlite3.Connection) -> None:
        """Begin the run. On a full disk the store has to open all the same, and runs without counts."""
        descriptor = None
        try:
            with db:
                db.execute("begin immediate")
                db.execute("create table if not exists tally(one integer primary key, run, commits, messages, sum)")
                _write(db, self._counts)
                start = _count_start(db)
            db.execute("pragma wal_checkpoint").fetchall()
            self.start, self._earlier = start, None
            descriptor = open_descriptor(tally_of(self._path), os.O_WRONLY | os.O_CREAT, 0o600)
            os.write(descriptor, _RECORD.pack(*_summed(self._counts)))
        except (OSError, sqlite3.Error) as error:
            if descriptor is not None:
                os.close(descriptor)
            logger.warning("until the next start, %s cannot count lost commits: %s", self._path, error)
        else:
            self._descriptor = descriptor

    def count(self, db: sqlite3.Connection, messages: int) -> None:
        """Count the open transaction, and its new messages. Raises ``sqlite3.Error``."""
        self.expect(messages)
        if self._descriptor is not None:
            _write(db, self._pending)

    def expect(self, messages: int) -> None:
        """Do `count` for a transaction that leaves the row as it is."""
        run, commits, before = self._counts
        self._pending = _Counts(run, commits + 1, before + messages)

    def catch_up(self, db: sqlite3.Connection) -> None:
        """Add such transactions to the row. Raises ``sqlite3.Error``."""
        if counts := (self._earlier if self._descriptor is None else self._counts):
            _write(db, counts)

    def committed(self) -> None:
        """Note that the transaction that was counted last is committed."""
        self._counts = self._pending
        if self._descriptor is not None:
            with contextlib.suppress(OSError):  # the commit holds, and counts that lag raise no false alarm
                write_at(self._descriptor, _RECORD.pack(*_summed(self._counts)), 0)

    def end(self, db: sqlite3.Connection) -> None:
        """End the run, right before the file is closed."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)
        with contextlib.suppress(sqlite3.Error):  # then the next start finds equal counts
            mark_closed(db)
