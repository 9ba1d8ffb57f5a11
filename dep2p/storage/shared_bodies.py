"""The bodies of outbox messages that have several receivers. Each is stored once, and counts its references."""

import sqlite3
import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

SCHEMA: Final = (
    "create table if not exists bodies(id integer primary key, readers integer not null, body blob not null)"
)
_RELEASES: Final = "create table if not exists releases(id integer primary key, count integer not null)"
"""How many of a body's readers no longer need it. The count is apart, because SQLite writes a whole row again to change
one number in it, and dropping a backlog would then need its size once more. The first release makes the table, so that
this also works in a file whose conversion waits for room."""
SHARED: Final = 1 << 16
"""A flag of an outbox row, above those of a frame: its bodies are references."""
SHARED_BYTES_MIN: Final = 256
"""A smaller body is cheaper to repeat than to refer to."""

_REFERENCE: Final = struct.Struct(">qI")
"""The id of a body and its checksum, which the checksum of the referring row covers."""
_RECENT_BYTES_MAX: Final = 4 << 20


class SharedBodies:
    """The table of one open file. Its calls raise ``sqlite3.Error``."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._recent: dict[bytes, bytes] = {}
        """Lets a thousand receivers share a body in memory, too."""
        self._recent_bytes = 0

    def add(self, bodies: Sequence[tuple[int, bytes]]) -> list[bytes]:
        """Store bodies, each with its number of readers, and return their references."""
        first = 1 + (self._db.execute("select max(id) from bodies").fetchone()[0] or 0)
        self._db.executemany(
            "insert into bodies values (?, ?, ?)", [(at, *each) for at, each in enumerate(bodies, first)]
        )
        references = [_REFERENCE.pack(at, zlib.crc32(body)) for at, (_, body) in enumerate(bodies, first)]
        for each in references:  # ids are used again, and all bodies that end in their own CRC have the same checksum
            self._recent.pop(each, None)
        return references

    def get(self, reference: bytes) -> bytes | None:
        """Return a body, or None if it is damaged."""
        if (known := self._recent.get(reference)) is not None:
            return known
        body_id, checksum = _REFERENCE.unpack(reference)
        (body,) = self._db.execute("select body from bodies where id = ?", (body_id,)).fetchone() or (None,)
        if not isinstance(body, bytes) or zlib.crc32(body) != checksum:
            return None
        if self._recent_bytes > _RECENT_BYTES_MAX:
            self._recent, self._recent_bytes = {}, 0
        self._recent[reference] = body
        self._recent_bytes += len(body)
        return body

    def release(self, references: Iterable[bytes]) -> None:
        """Count one reader less for each body, and delete those that have none left."""
        counts = Counter(_REFERENCE.unpack(each)[0] for each in references)
        db = self._db
        db.execute(_RELEASES)
        db.executemany(
            "insert into releases values (?, ?) on conflict (id) do update set count = count + excluded.count",
            counts.items(),
        )
        ids = [(each,) for each in counts]
        db.executemany(
            "delete from bodies where id = ?1 and readers <= (select count from releases where id = ?1)", ids
        )
        db.executemany("delete from releases where id = ?1 and not exists (select 1 from bodies where id = ?1)", ids)
