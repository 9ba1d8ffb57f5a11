"""Loads and saves the two files of a realm's member table: the live records, and the address book."""

import logging
import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dep2p.base.files.formats import LaterReleaseError
from dep2p.base.seams import threads
from dep2p.node.realm.book_file import book_path, read_book, write_book
from dep2p.node.realm.records_file import load_records, save_records
from dep2p.protocols.realm.address_book import BookContents
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.protocols.realm.record_store import StoredRecord

SAVE_DELAY_S: Final = 5.0
"""Changes within this time are written together."""
SAVED_PER_S: Final = 20.0
"""A save writes every member, so a large table waits longer."""
_URGENT_PART: Final = 0.05
"""The part of that delay which even an urgent save waits."""
BOOK_INTERVAL_S: Final = 3_600.0
"""The book is also written this often, for its ages and last-seen times."""

_logger = logging.getLogger("dep2p.realm")


class MemberFiles:
    """The files of one member table. Without a path, nothing is read or written."""

    def __init__(self, path: Path | None, table: MemberTable, counts: Counter[str], *, records_max: int) -> None:
        self.problem: str | None = None
        """Why the files are not being written."""
        self._path = path
        self._table = table
        self._counts = counts
        self._records_max = records_max
        self._records_version = 0
        self._book_version = 0
        self._is_loaded = False
        self._has_book = False
        self._changed = trio.Event()
        self._urgent = trio.Event()

    async def load(self) -> tuple[BookContents, list[StoredRecord]]:
        """Return what an earlier run has saved. Call `loaded` once the table has it."""
        if self._path is not None:
            try:
                return await threads.run_sync(self._read, self._path)
            except LaterReleaseError as error:
                self._path = None
                self.problem = (
                    f"{error}. Until then, or until you delete the file, each start has to rediscover the members"
                )
                _logger.warning("%s", self.problem)
        return BookContents(), []

    def _read(self, path: Path) -> tuple[BookContents, list[StoredRecord]]:
        book, contents = book_path(path), BookContents()
        try:
            contents = read_book(book)
            self._has_book = True
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            aside = book.with_name(book.name + ".corrupt")
            _logger.warning("cannot read the address book %s (%s): moved to %s", book, error, aside)
            with suppress(OSError):  # the next save replaces the file, or reports why it cannot
                os.replace(book, aside)
        return contents, load_records(path, records_max=self._records_max)

    def loaded(self) -> None:
        """Allow writes. Before this, they would replace the files with a part of their content."""
        self._is_loaded = True
        self._records_version = self._table.version

    def note_changes(self) -> None:
        """Schedule a save if the table has changed."""
        if (self._table.version, self._table.book.version) != (self._records_version, self._book_version):
            self._changed.set()

    def hurry(self) -> None:
        """Shorten the wait of a scheduled save."""
        if self._changed.is_set():
            self._urgent.set()

    async def run(self) -> None:
        """Save changes until cancelled."""
        book_due = trio.current_time() + BOOK_INTERVAL_S
        while self._path is not None:
            with trio.move_on_at(book_due):
                await self._changed.wait()
            delay_s = max(SAVE_DELAY_S, len(self._table.book) / SAVED_PER_S)
            with trio.move_on_after(delay_s):
                await trio.sleep(delay_s * _URGENT_PART)
                await self._urgent.wait()
            self._changed, self._urgent = trio.Event(), trio.Event()
            is_book_due = trio.current_time() >= book_due
            if is_book_due:
                book_due = trio.current_time() + BOOK_INTERVAL_S
            versions = self._table.version, self._table.book.version
            try:
                for write in self._writes(self._path, is_book_due=is_book_due):
                    # Not abandoned when cancelled: two writers of one file would be worse than a short wait.
                    await threads.run_sync(write)
            except OSError as error:
                self._note_failure(self._path, error)
                self._changed.set()
            else:
                self._records_version, self._book_version = versions
                self.problem = None

    def close(self, *, has_left: bool) -> None:
        """Save what has changed, or delete the files of a realm that this node has left."""
        if self._path is None or not self._is_loaded:
            return
        try:
            if has_left:
                self._path.unlink(missing_ok=True)
                book_path(self._path).unlink(missing_ok=True)
            else:
                for write in self._writes(self._path, is_book_due=True):
                    write()
        except OSError as error:
            self._note_failure(self._path, error)

    def _writes(self, path: Path, *, is_book_due: bool) -> list[Callable[[], None]]:
        """Return the writes that are due, each with a copy of its data. The book is first: an upgraded node's expired
        records move there from the other file."""
        table = self._table
        writes: list[Callable[[], None]] = []
        self._has_book = self._has_book or len(table.book) > 0
        if self._has_book and (is_book_due or table.book.version != self._book_version):
            writes.append(partial(write_book, book_path(path), table.book_contents(trio.current_time())))
        if table.version != self._records_version:
            writes.append(partial(save_records, path, table.stored()))
        return writes

    def _note_failure(self, path: Path, error: OSError) -> None:
        is_first = self.problem is None
        self.problem = (
            f"cannot write the member files in {path.parent} ({error.strerror}), so after a restart this node may not "
            "find its members. Check the disk and the folder's permissions"
        )
        if is_first:
            _logger.warning("%s", self.problem)
        self._counts["save_failures"] += 1
