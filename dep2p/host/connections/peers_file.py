"""The file of the peer store: a table of addresses that is written whole.

Its checksum is a row of that table, with an empty peer. Earlier releases skip the row, and drop it when they write.
"""

import os
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Final

from dep2p.base.files.checksums import ChecksumError, row_sum
from dep2p.base.files.formats import PEERS
from dep2p.base.system.files import open_descriptor

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS addrs (
    peer TEXT NOT NULL, addr TEXT NOT NULL, expires_s REAL NOT NULL, PRIMARY KEY (peer, addr)
) WITHOUT ROWID
"""
_ROWS: Final = "SELECT peer, addr, expires_s FROM addrs WHERE peer != '' ORDER BY expires_s, peer, addr"


def _sum_of(rows: Iterable[tuple[object, ...]]) -> str:
    return str(row_sum((), *rows))


def read_addresses(path: Path) -> list[tuple[str, str, float]]:
    """Return peer, address and expiry of each row. Raises LaterReleaseError, ``ValueError``, ``sqlite3.Error``."""
    with closing(sqlite3.connect(path)) as db:
        db.execute("BEGIN")
        version = db.execute("PRAGMA user_version").fetchone()[0]
        PEERS.check(path, version)
        if version != PEERS.version:
            raise ValueError(f"schema version {version}, not {PEERS.version}")
        verdict = db.execute("PRAGMA quick_check(1)").fetchone()[0]
        if verdict != "ok":
            raise ValueError(str(verdict))
        rows = db.execute(_ROWS).fetchall()
        if db.execute("SELECT addr FROM addrs WHERE +peer = ''").fetchall() not in ([], [(_sum_of(rows),)]):
            raise ChecksumError("its checksum is wrong")
    if not all(isinstance(expires_s, float) for _peer, _addr, expires_s in rows):
        raise ValueError("an expiry is not a number")
    return [(str(peer), str(addr), expires_s) for peer, addr, expires_s in rows]


def write_addresses(path: Path, rows: Iterable[tuple[str, str, float]]) -> None:
    """Replace all rows. Raises ``OSError``, ``sqlite3.Error``."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    os.close(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600))
    with closing(sqlite3.connect(path)) as db, db:
        db.execute(f"PRAGMA user_version = {PEERS.version}")
        db.execute(_SCHEMA)
        db.execute("DELETE FROM addrs")
        db.executemany("INSERT INTO addrs VALUES (?, ?, ?)", rows)
        db.execute("INSERT INTO addrs VALUES ('', ?, 0)", (_sum_of(db.execute(_ROWS)),))
