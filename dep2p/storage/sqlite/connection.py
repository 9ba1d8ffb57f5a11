"""Opens every SQLite file of a node, so that all of them get the same guarantees. Raises ``sqlite3.Error``."""

import sqlite3
from pathlib import Path
from typing import Final
from urllib.parse import quote

_LOCK_WAIT_S: Final = 0.5
_CHECKPOINT_PAGES: Final = 512
"""Pages of the log that are folded into the file at once. Larger steps save nothing, and delay some commits."""


def connect(path: Path | None, *, is_immutable: bool = False) -> sqlite3.Connection:
    """Open a file, or a database in memory, without reading it yet. The caller begins its own transactions.

    The connection keeps each lock until it closes. With ``is_immutable``, it ignores the log and never writes.
    """
    query = "?immutable=1" if is_immutable else ""
    # `Path.as_uri` would load an HTTP client and TLS into every node.
    name = ":memory:" if path is None else f"file:{quote(bytes(path.absolute()), safe='')}{query}"
    db = sqlite3.connect(name, uri=True, isolation_level=None, check_same_thread=False, timeout=_LOCK_WAIT_S)
    db.execute("pragma locking_mode=exclusive")
    db.execute("pragma cell_size_check=on")
    db.execute("pragma fullfsync=on")  # on macOS a plain fsync leaves the data in the drive's cache
    # Some builds overwrite each freed page: that writes every message a second time, and needs room in the log.
    db.execute("pragma secure_delete=fast")
    return db


def lock_for_writing(db: sqlite3.Connection, *, is_synced: bool = True) -> None:
    """Turn on the write-ahead log, and lock the file. With ``is_synced``, a commit is on disk when it returns."""
    db.execute("pragma journal_mode=wal")
    db.execute(f"pragma synchronous={'full' if is_synced else 'normal'}")
    db.execute(f"pragma wal_autocheckpoint={_CHECKPOINT_PAGES}")
    db.execute("begin immediate")
    db.execute("commit")
