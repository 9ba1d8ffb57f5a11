"""Which bytes of which trace files a follower has put into its table, so that each event counts exactly once.

A file is known by its node, run and number, wherever it lies and however a collector has cut it into pieces. The ledger
is a SQLite file, so a round reads and writes only the rows of the files that it has listed.
"""

import contextlib
import hashlib
import itertools
import os
import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Iterator, Mapping
from operator import itemgetter
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dep2p.spark_analytics.engines.pieces import FilePiece
from dep2p.spark_analytics.ingest.decode import frames, local_path
from dep2p.traces.files import parse_file_name

_FileKey = tuple[bytes, int]
_Ranges = list[tuple[int, int]]
_ALL: Final = (0, 10**21)
_DIGESTED_BYTES: Final = 1 << 16
_START_NS_MIN: Final = 10**17
_PEER_ID_CHARS: Final = 46
"""A name with neither a time in ns nor a peer id, such as ``trace-2026-01-05``, may belong to several files."""
_TABLES: Final = """
CREATE TABLE IF NOT EXISTS state (id INTEGER PRIMARY KEY, json BLOB);
CREATE TABLE IF NOT EXISTS files (run BLOB, number INTEGER, ranges TEXT, day INTEGER, PRIMARY KEY (run, number))
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS expired (run BLOB PRIMARY KEY, below INTEGER) WITHOUT ROWID;
"""


class FollowerState(Struct):
    """What a follower stores beside its offsets."""

    reader: str = ""
    """Its id for collectors; empty until the ledger has all that the table holds."""
    commits: int = 0
    """The number of the last committed micro-batch."""
    days: set[int] = set()
    """The batches of the table."""
    unsettled: set[int] = set()
    """The batches that got events since they were compacted as finished days."""
    swept_hour: str = ""
    """The old hour that was listed last, and when."""
    swept_s: float = 0.0
    marks: dict[str, int] = {}
    """The highest mark that it has acknowledged in each collector's folder."""


class OffsetLedger:
    """A follower's progress. `save` stores ``state``. The table's version also covers this file's."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_TABLES)
        row = database.execute("SELECT json FROM state").fetchone()
        try:
            self.state: FollowerState = msgspec.json.decode(row[0], type=FollowerState) if row else FollowerState()
        except (ValueError, RecursionError) as error:
            raise sqlite3.DatabaseError(error) from None
        self._foreign: dict[str, _FileKey] = {}

    def unread(self, sizes: Mapping[str, int]) -> list[FilePiece]:
        """Return what is new in these files. Of bytes that several of them hold, the first file counts."""
        self._foreign.clear()
        read: dict[_FileKey, _Ranges] = {}
        pieces: list[FilePiece] = []
        for path, size in sorted(sizes.items()):
            key, offset = self._identify(path, size)
            if key not in read:
                read[key] = self._ranges(key)
            for start, end in list(_gaps(read[key], offset, offset + size)):
                pieces.append(FilePiece(path, start - offset or None, end - offset))
                _insert(read[key], start, end)
        return pieces

    def save(self, pieces: Iterable[FilePiece] = (), day: int = 0) -> None:
        """Store the state and, in the same transaction, that these pieces were read into batches up to ``day``."""
        read: dict[_FileKey, _Ranges] = {}
        for path, start, end in pieces:
            key, offset = self._identify(path, end)
            if key not in read:
                read[key] = self._ranges(key)
            _insert(read[key], offset + (start or 0), offset + end)
        with self._database:
            self._database.execute("REPLACE INTO state VALUES (0, ?)", [msgspec.json.encode(self.state)])
            self._database.executemany(
                "INSERT INTO files VALUES (?, ?, ?, ?) "
                "ON CONFLICT (run, number) DO UPDATE SET ranges = excluded.ranges, day = max(day, excluded.day)",
                ((*key, _text_of(ranges), day) for key, ranges in read.items()),
            )

    def forget(self, first_day: int) -> None:
        """Keep one offset for the start of each run that has expired. All files before it count as read."""
        rows = self._database.execute("SELECT run, number, day FROM files ORDER BY run, number").fetchall()
        with self._database:
            for run, files in itertools.groupby(rows, key=lambda row: row[0]):
                old = list(itertools.takewhile(lambda row: row[2] < first_day, files))
                if len(old) > 1:
                    self._database.execute("REPLACE INTO expired VALUES (?, ?)", (run, old[-1][1]))
                    self._database.execute("DELETE FROM files WHERE run = ? AND number < ?", (run, old[-1][1]))

    def _ranges(self, key: _FileKey) -> _Ranges:
        if row := self._database.execute("SELECT ranges FROM files WHERE run = ? AND number = ?", key).fetchone():
            edges = [*map(int, row[0].split())]
            return list(zip(edges[::2], edges[1::2], strict=True))
        return (
            [_ALL]
            if self._database.execute("SELECT 1 FROM expired WHERE run = ? AND below > ?", key).fetchone()
            else []
        )

    def _identify(self, path: str, size_bytes: int) -> tuple[_FileKey, int]:
        """Return the file of which a path holds a piece, and the piece's offset there."""
        name = parse_file_name(os.path.basename(path))
        if name and (name.offset is not None or name.start_ns >= _START_NS_MIN or len(name.node) >= _PEER_ID_CHARS):
            return (os.fsencode(f"{name.node}-{name.start_ns}"), name.number), name.offset or 0
        if path not in self._foreign:
            self._foreign[path] = (_foreign_key(path, size_bytes), 0)
        return self._foreign[path], 0


@contextlib.contextmanager
def open_ledger(path: Path) -> Generator[OffsetLedger]:
    """Open or create a ledger. Errors of its file are raised as ``OSError``."""
    try:
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.execute("PRAGMA synchronous = EXTRA")  # a commit whose files are visible must outlast a power cut
            yield OffsetLedger(database)
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from None
    except sqlite3.DatabaseError as error:
        raise OSError(f"{path} is damaged ({error}): remove it, and the follower rebuilds it from the table") from None


def _foreign_key(path: str, size_bytes: int) -> bytes:
    """Identify a file with a foreign name by that name and its first frame; one in a store by its URL.

    A file without a whole frame has given no event, so it may be read again under the key that it gets later.
    """
    try:
        with open(local_path(path), "rb") as file:
            start, end = next(frames(file, {}, (0, size_bytes)), (0, 0))
            file.seek(start)
            head = file.read(min(end - start, _DIGESTED_BYTES))
    except OSError:
        return os.fsencode(path)
    return os.fsencode(f"{os.path.basename(path)}/{hashlib.sha256(head).hexdigest()[:32]}")


def _text_of(ranges: _Ranges) -> str:
    return " ".join(f"{start} {end}" for start, end in ranges)


def _touching(ranges: _Ranges, start: int, end: int) -> slice:
    return slice(bisect_left(ranges, start, key=itemgetter(1)), bisect_right(ranges, end, key=itemgetter(0)))


def _gaps(ranges: _Ranges, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the parts of a range that lie in none of these sorted ones."""
    for low, high in (*ranges[_touching(ranges, start, end)], (end, end)):
        if start < low:
            yield start, low
        start = max(start, high)


def _insert(ranges: _Ranges, start: int, end: int) -> None:
    at = _touching(ranges, start, end)
    edges = [start, end, *itertools.chain.from_iterable(ranges[at])]
    ranges[at] = [(min(edges), max(edges))]
