"""The version of a SQLite file that dep2p owns: read and checked, copied before a conversion, and written.

The version is the file's ``user_version``. The table ``format`` names the oldest release that may open the file.
"""

import contextlib
import logging
import os
import sqlite3
from pathlib import Path

from dep2p.base.files.formats import StoredFormat
from dep2p.base.system.files import sync_directory
from dep2p.errors import StoreError
from dep2p.storage.sqlite.connection import connect

logger: logging.Logger = logging.getLogger("dep2p.storage")


def checked_version(db: sqlite3.Connection, path: Path, stored: StoredFormat) -> int:
    """Return the file's version, 0 for a new file. Writes nothing. Raises LaterReleaseError, ``sqlite3.Error``."""
    version = int(db.execute("pragma user_version").fetchone()[0])
    reader = None
    if version > stored.version and db.execute("select 1 from sqlite_master where name = 'format'").fetchone():
        (reader,) = db.execute("select cast(max(oldest_reader) as text) from format").fetchone()
    stored.check(path, version, reader)
    return version


def keep_copy(db: sqlite3.Connection, path: Path, stored: StoredFormat, version: int) -> Path:
    """Copy a file of an earlier ``version`` to ``NAME.format-VERSION`` beside it, log that, and return the copy.

    Call it before the conversion, outside a transaction. Raises StoreError if the copy fails, as on a full disk.
    """
    copy = path.with_name(f"{path.name}.format-{version}")
    partial = copy.with_name(f"{copy.name}.new")
    try:
        partial.unlink(missing_ok=True)
        os.close(os.open(partial, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
        with contextlib.closing(connect(partial)) as target:
            db.backup(target)
        partial.replace(copy)
        sync_directory(path.parent)
    except (OSError, sqlite3.Error) as error:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise StoreError(
            f"cannot copy {path} before its conversion to format {stored.version}: {error}. Nothing was changed. "
            "Free as much disk space as the file takes, and start again"
        ) from error
    logger.warning(
        "converting %s from format %d to %d, which needs dep2p %s or later. The old file is kept as %s: delete it "
        "when you no longer need to go back",
        path,
        version,
        stored.version,
        stored.oldest_reader,
        copy.name,
    )
    return copy


def write_version(db: sqlite3.Connection, stored: StoredFormat) -> None:
    """Write the current version and its oldest reader, in the transaction that creates or converts the file."""
    db.execute("create table if not exists format(oldest_reader text not null)")
    db.execute("delete from format")
    db.execute("insert into format(oldest_reader) values (?)", (stored.oldest_reader,))
    db.execute(f"pragma user_version={stored.version}")
