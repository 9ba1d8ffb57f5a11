"""Keeps compaction from disturbing those who read a pipeline's table.

- A short read holds a shared lock, during which no file is removed.
- A DataFrame may be used for hours, so it reads a *snapshot*: hard links to the files of its moment.
- A stream knows files by name, and would take a merged file for new events. It reads the *feed*: hard links that have
  each row once, in the file in which the feed first saw it.
"""

import contextlib
import hashlib
import os
import shutil
import time
import uuid
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import Final

from dep2p.base.files.presence import exists
from dep2p.base.system.locks import lock_file
from dep2p.spark_analytics.engines.merge import MERGED
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table.files import files_in, link_or_copy, mirror, remove_tree
from dep2p.spark_analytics.table.places import CHECKPOINT, LOCK, is_managed, places_in

SNAPSHOT_S: Final = 6 * 3600
"""How long a snapshot stays after it was last opened."""
_SNAPSHOTS: Final = f"{CHECKPOINT}/snapshots"


@contextlib.contextmanager
def reading(table: Path) -> Generator[None]:
    """Wait until the table's writer removes no files, and keep it from doing so."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a table without a lock has no such writer
            lock_file(stack.enter_context(open(table / LOCK, "rb")).fileno(), wait=True, shared=True)
        yield


@contextlib.contextmanager
def without_readers(table: Path) -> Generator[bool]:
    """Try to lock the table exclusively, without waiting. Raises ``OSError``.

    Yield True on success; new readers then wait until the block ends.
    """
    with open(table / LOCK, "ab") as lock:
        is_free = False
        with contextlib.suppress(BlockingIOError):
            lock_file(lock.fileno(), wait=False)
            is_free = True
        yield is_free


def lasting_places(table: Path) -> list[str]:
    """Return the places of a table; of a pipeline's table their snapshots, if this process may make them."""
    if is_managed(table):
        with contextlib.suppress(OSError), reading(table):
            return [str(_snapshot(batch)) for batch in sorted(table.glob("batch=*"))] or [str(table)]
    return places_in(str(table))


def _snapshot(batch: Path) -> Path:
    files = files_in(batch)
    digest = hashlib.sha256(b"\0".join(map(bytes, files))).hexdigest()[:16]
    place = batch.parent.parent / _SNAPSHOTS / f"{batch.name}-{digest}"
    _link_whole(files, batch, place, os.link)
    os.utime(place)
    return place


def expire_snapshots(table: Path) -> None:
    """Remove the snapshots that nobody has opened for `SNAPSHOT_S`. Call it `without_readers`."""
    for place in list((table.parent / _SNAPSHOTS).glob("*")):
        with contextlib.suppress(OSError):  # another user's
            if place.stat().st_mtime < time.time() - SNAPSHOT_S:
                shutil.rmtree(place.rename(place.with_name(f".{uuid.uuid4().hex}")))


def _link_whole(files: Sequence[Path], batch: Path, place: Path, link: Callable[[Path, Path], None]) -> None:
    """Make a place of these files of a batch in one step, unless it exists."""
    if exists(place):
        return
    hidden = place.with_name(f".{uuid.uuid4().hex}")
    try:
        hidden.mkdir(parents=True)
        mirror(files, batch, hidden, link)
        os.rename(hidden, place)
    except OSError:
        shutil.rmtree(hidden, ignore_errors=True)
        if not exists(place):  # else another process was faster
            raise


class StreamFeed:
    """The feed of a table. It exists only if a stream may read it. Its methods raise ``OSError``."""

    def __init__(self, table: Path) -> None:
        self.root: Path = table.with_name("stream")
        self._table = table
        self._request = self.root / "_wanted"
        self._filled = self.root / "_filled"

    def open(self) -> None:
        """Start the feed, for a reader. Raises `InputError`."""
        try:
            if not exists(self._request):
                self.root.mkdir(exist_ok=True)
                self._request.touch()
            with reading(self._table):
                self.fill()
        except OSError as error:
            if not os.path.exists(self._request):  # else the pipeline fills it
                raise InputError(
                    f"cannot start a stream of {self._table}: {error}. Have the pipeline's user create the empty file "
                    f"{self._request}"
                ) from None

    def fill(self) -> None:
        """Add all batches if a stream has asked for the feed, and that has not been done."""
        if exists(self._request) and not exists(self._filled):
            for batch in self._table.glob("batch=*"):
                self.add(batch)
            self._filled.touch()

    def add(self, batch: Path) -> None:
        """Add the new files of a batch. The writer calls this after each commit and before each merge."""
        place = self.root / batch.name
        if exists(self._request) or exists(place):
            files = [file for file in files_in(batch) if file.suffix == ".parquet"]
            _link_whole(files, batch, place, link_or_copy)
            mirror((file for file in files if not file.name.startswith(MERGED)), batch, place)

    def expire(self) -> None:
        """Remove the batches and dates that the table no longer has. Call it `without_readers`."""
        for place in [*self.root.glob("*/"), *self.root.glob("batch=*/part=*/date=*")]:
            original = self._table / place.relative_to(self.root)
            if place.name.startswith((".", "batch=", "date=")) and not exists(original):
                remove_tree(place)
