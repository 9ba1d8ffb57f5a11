"""Space that a store's file owns in advance, so that all but publishing works on a disk with no byte free.

The store never gives this space back to the file system, where another program would take it. Reasons:
docs/design/queue-stores.md.
"""

import contextlib
import os
import shutil
import sqlite3
import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

from dep2p.base.system.files import open_descriptor, where_supported, write_at
from dep2p.errors import StoreError, StoreFullError
from dep2p.storage.sqlite.file import UNWRITABLE
from dep2p.storage.sqlite.wal import empty_log, log_of, spared_log

RESERVE_BYTES: Final = 2_097_152
"""Bytes in the file, and as many in its log."""
_ROW_BYTES: Final = 262_144


class Reserve:
    """The reserve of one open file. ``explain`` puts an error of SQLite into the store's words."""

    def __init__(
        self, path: Path, db: sqlite3.Connection, size_bytes: int, explain: Callable[[Exception], StoreError]
    ) -> None:
        self._explain = explain
        self._path = path
        self._db = db
        self._size_bytes = size_bytes
        self.page_bytes: int = db.execute("pragma page_size").fetchone()[0]
        self.is_whole: bool = not size_bytes
        """Whether all of it is known to be there. The store takes new messages only then."""
        self._covered_bytes = 0
        self._file = open_descriptor(path, os.O_RDWR)

    def close(self) -> None:
        """Close the connection, and keep the blocks of its log for the next start. Idempotent."""
        if self._file < 0:
            return
        spared = spared_log(self._path, self.page_bytes, self._size_bytes)
        with spared if self._size_bytes else contextlib.nullcontext(), contextlib.suppress(sqlite3.Error):
            self._db.close()
        os.close(self._file)  # not earlier: closing any descriptor of a file ends the process's locks on it
        self._file = -1

    def fill(self) -> None:
        """Refill the reserve, which must be complete before the store takes messages. Raises StoreError."""
        while not self.is_whole:
            self.is_whole = not self.with_room(lambda: self._change(self._grow), may_spend=False)
            with self._explained():  # or its zeros would take up half of the log
                self._db.execute("pragma wal_checkpoint").fetchall()

    def shrink_log(self) -> None:
        """Fold the log into the file, and give back what it has beyond the reserve. Raises StoreError."""
        with self._explained():
            self._db.execute("pragma wal_checkpoint(truncate)").fetchall()
        self.is_whole = not self._size_bytes
        self.fill()

    def log_room_bytes(self) -> int:
        """Return how much one transaction may write: half of what the log has, or of what it can get."""
        with contextlib.suppress(OSError):
            return max(self._size_bytes, _ROW_BYTES, shutil.disk_usage(self._path).free) // 2
        return max(self._size_bytes, _ROW_BYTES) // 2

    def with_room[T](self, commit: Callable[[], T], *, may_spend: bool) -> T:
        """Run a transaction that calls `cover`. On a full disk, restart the log, and then spend the reserve in parts.

        Raises StoreError.
        """
        with contextlib.suppress(StoreFullError), self._explained():
            return commit()
        while True:
            try:
                with self._explained():
                    self._db.execute("pragma wal_checkpoint").fetchall()
                    return commit()
            except StoreFullError:
                with self._explained():
                    if not may_spend or not self._change(self._spend):
                        raise

    @contextlib.contextmanager
    def _explained(self) -> Generator[None]:
        try:
            yield
        except BaseException as error:
            self.uncover()
            if isinstance(error, OSError | sqlite3.Error) and not isinstance(error, UNWRITABLE):
                raise self._explain(error) from error
            raise

    def _change(self, change: Callable[[], bool]) -> bool:
        with self._db:
            self._db.execute("begin immediate")
            self._db.execute("create table if not exists reserve(id integer primary key, data blob not null)")
            has_changed = change()
            self.cover()
        return has_changed

    @property
    def rows(self) -> int:
        """The parts of it that the file holds."""
        return int(self._db.execute("select count(*) from reserve").fetchone()[0])

    def _grow(self) -> bool:
        """Add a missing part, in the caller's transaction; return whether one was missing."""
        with log_of(self._path).open("r+b", buffering=0) as log:
            if not log.read(1):  # after a crash, zeros without a header would look like a damaged log
                log.write(empty_log(self.page_bytes))
                os.fsync(log.fileno())
            _extend(log.fileno(), self._size_bytes)
        missing = self._size_bytes // _ROW_BYTES - self.rows
        # Half of it at most, so that the transaction fits into the log's reserve.
        count = min(missing, max(1, self._size_bytes // _ROW_BYTES // 2))
        self._db.executemany("insert into reserve(data) values(zeroblob(?))", [(_ROW_BYTES,)] * count)
        return missing > 0

    def _spend(self) -> bool:
        """Free the pages of one part, in the caller's transaction; return whether one was left."""
        self.is_whole = not self._size_bytes
        return self._db.execute("delete from reserve where id = (select max(id) from reserve)").rowcount > 0

    def cover(self) -> None:
        """Give the file blocks for all pages of the open transaction, before it commits.

        Else a commit could fit into the log, and never into the file: the log could not restart, and would take
        nothing more.
        """
        size = self._db.execute("pragma page_count").fetchone()[0] * self.page_bytes
        if size > self._covered_bytes:
            _extend(self._file, size)
        self._covered_bytes = size

    def uncover(self) -> None:
        """Note that the file may shrink: a transaction was undone, or free pages go back to the system."""
        self._covered_bytes = 0


def _extend(descriptor: int, size_bytes: int) -> None:
    end = os.fstat(descriptor).st_size
    if sys.platform == "linux" and end < size_bytes:
        with where_supported():
            os.posix_fallocate(descriptor, end, size_bytes - end)
            return
    while end < size_bytes:
        end += write_at(descriptor, bytes(min(_ROW_BYTES, size_bytes - end)), end)
