"""What the queue store and the outbox do alike to notice a damaged SQLite file, and to copy a sound one."""

import contextlib
import errno
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

from dep2p.base.files.presence import exists
from dep2p.errors import StoreError
from dep2p.storage.losses import OnLoss
from dep2p.storage.sqlite.connection import connect
from dep2p.storage.sqlite.tally import Tally, mark_closed, tally_of
from dep2p.storage.sqlite.wal import has_log, log_of, lost_commits

SQLITE_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)
"""Python fails to decode an error message of SQLite that quotes a damaged schema."""
_COPY_PAGES: Final = 256
_COPY_ROUNDS: Final = 3
"""A failed commit makes SQLite restart a copy. After this many times the file's size, commits wait for the copy."""


def is_damage(error: Exception) -> bool:
    """Whether an error of SQLite means that the file is damaged."""
    name = str(getattr(error, "sqlite_errorname", ""))
    return isinstance(error, UnicodeDecodeError) or name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB"))


def malformed(fault: str) -> sqlite3.DatabaseError:
    """Return SQLite's error for damage, for a fault that SQLite has not raised itself."""
    error = sqlite3.DatabaseError(fault)
    error.sqlite_errorname = "SQLITE_CORRUPT"
    return error


@contextlib.contextmanager
def unless_damaged() -> Generator[None]:
    """End a block early if it meets a damaged page."""
    try:
        yield
    except sqlite3.Error as error:
        if not is_damage(error):
            raise


def is_disk_full(error: Exception) -> bool:
    """Whether an error of SQLite or of the system means that there is no room."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return str(getattr(error, "sqlite_errorname", "")).startswith("SQLITE_FULL") or "disk is full" in str(error)


def refuse_lone_log(path: Path) -> None:
    """Raise StoreError if a file is missing and its log is not: SQLite would delete the log."""
    if has_log(path) and not exists(path):
        raise StoreError(
            f"{log_of(path)} exists, but {path} does not: the log may hold messages that were acknowledged. Restore "
            "the file next to it, or move both away and run `dep2p verify --accept-missing` to start with an empty "
            "store"
        )


def damage_of_pages(db: sqlite3.Connection, *, is_thorough: bool = False) -> str | None:
    """Return the first fault in the structure of a file; None when it has none. Raises ``sqlite3.Error``."""
    found = str(db.execute(f"pragma {'integrity' if is_thorough else 'quick'}_check(1)").fetchone()[0])
    return None if found == "ok" else " ".join(found.split())


def damage_of_log(path: Path) -> str | None:
    """Return the fault of a log whose commits were all synced; None when it has none."""
    return f"its log {log_of(path).name} has a gap in its commits" if lost_commits(log_of(path)) else None


@contextlib.contextmanager
def as_one_file(path: Path, what: str, on_loss: OnLoss) -> Generator[Path]:
    """Yield a file with all that the next start would find in a store that is not in use, and report lost commits.

    The store is not changed: if it has a log, that is folded into a temporary copy. Raises StoreError, ``OSError``,
    `SQLITE_ERRORS`.
    """
    refuse_lone_log(path)
    if fault := damage_of_log(path):
        raise StoreError(f"{path} is damaged: {fault}")
    tally = Tally(path, what)
    with contextlib.ExitStack() as stack:
        whole = path
        if exists(log_of(path)) and exists(path):
            whole = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-")), path.name)
            shutil.copyfile(path, whole)
            shutil.copyfile(log_of(path), log_of(whole))
            db = connect(whole)
        else:
            db = connect(path, is_immutable=True) if exists(path) else connect(None)
        with contextlib.closing(db):
            if loss := tally.loss(db):
                on_loss(loss)
        yield whole


def files_of(path: Path) -> tuple[Path, ...]:
    """Return the files that hold the state of a store."""
    return path, log_of(path), tally_of(path)


def restored_mark(store: Path) -> Path:
    """Return the file whose presence tells a daemon that its MQTT sessions are an old copy."""
    return store.with_name(store.name + "-restored")


def staged_backup_of(path: Path) -> Path:
    """Return the path where a daemon makes a backup before it sends it."""
    return path.with_name(path.name + "-backup")


def copy_in_steps(db: sqlite3.Connection, target: Path, pause: Callable[[], None]) -> None:
    """Copy an open store into an empty file; other calls may use the connection during each ``pause``.

    The copy has the state at its end: SQLite adds the commits of this connection to it. Raises StoreError.
    """
    copied = 0

    def stepped(_status: int, remaining: int, total: int) -> None:
        nonlocal copied
        copied += _COPY_PAGES
        if remaining and copied < _COPY_ROUNDS * total:
            pause()

    try:
        with contextlib.closing(connect(target)) as copy:
            copy.executescript("pragma journal_mode=off; pragma synchronous=off")
            db.backup(copy, pages=_COPY_PAGES, progress=stepped)
            mark_closed(copy)
    except sqlite3.Error as error:
        raise StoreError(f"cannot copy the store to {target}: {error}. Check the free space on that disk") from error
