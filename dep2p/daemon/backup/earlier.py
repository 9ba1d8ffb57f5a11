"""Recognises earlier backups in a data directory. A backup leaves them out, and a restore leaves them in place."""

import contextlib
import sqlite3
import zlib
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from dep2p.storage.sqlite.connection import connect
from dep2p.storage.sqlite.integrity import SQLITE_ERRORS

SQLITE_START: Final = b"SQLite format 3\0"
GZIP_WBITS: Final = 31
"""Selects the gzip format in zlib."""
_NAMES: Final = ("*.tar", "*.tar.*", "*.tgz", "backup/*", "backups/*")
_PACKED_STARTS: Final = (b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"BZh91AY", b"age-encryption.org/")
"""zstd, xz, bzip2 and age, through which a backup may have been piped. A node reads no such file."""
_TAR_MARK: Final = slice(257, 262)


def earlier_backups(files: Mapping[str, Path]) -> list[str]:
    """Return the names of those files that are archives or copies of the queues. Pass none of the node's stores."""
    return [
        name
        for name, path in files.items()
        if not name.endswith(".realm") and (any(fnmatchcase(name, each) for each in _NAMES) or _holds_backup(path))
    ]


def _holds_backup(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            start = file.read(4_096)
        if start.startswith(SQLITE_START):
            with contextlib.closing(connect(path, is_immutable=True)) as db:
                return _has_queue_tables(db)
        if start.startswith(b"\x1f\x8b"):
            start = zlib.decompressobj(GZIP_WBITS).decompress(start, _TAR_MARK.stop)
    except (OSError, zlib.error, *SQLITE_ERRORS):
        return False
    return start[_TAR_MARK] == b"ustar" or start.startswith(_PACKED_STARTS)


def _has_queue_tables(db: sqlite3.Connection) -> bool:
    tables = {row[0] for row in db.execute("select name from sqlite_master")}
    return {"definitions", "partitions", "cursors", "dead"} <= tables
