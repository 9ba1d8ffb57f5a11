"""Finds the keys of a store that Redis has evicted or somebody has deleted, and repairs what the store needs.

Each commit records the sizes of the keys that it changes, in the hash ``lease`` (scripts.py). A key that is smaller
than its record has lost entries.
"""

import time
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from dep2p.control.losses import DataLoss
from dep2p.errors import StoreError
from dep2p.storage.damage import DEAD, QUEUED, DamageReport
from dep2p.storage.redis.commands import RedisDb
from dep2p.storage.redis.scripts import AUDIT, REPAIR

_INTERVAL_S: Final = 1.0
"""Seconds between two pages of the audit."""
_CAUSE: Final = "Redis evicted their key, or it was deleted. Set `maxmemory-policy noeviction` there"
_POSITIONS: Final = "records of finished messages and attempts"


class KeyAudit:
    """The audit of one owner. Every method blocks, and raises ``redis.RedisError``."""

    def __init__(self, prefix: str, location: str, report: DamageReport) -> None:
        self._prefix = prefix
        self._location = location
        self._report = report
        self._definitions: dict[str, bytes] | None = None
        """A copy, from which an evicted key is written again. None until the store is open."""
        self._cursor = 0
        self._due_s = 0.0

    def start(self, db: RedisDb, term: int) -> None:
        """Audit all keys. Raises StoreError if the definitions are gone, since new queues would reuse their ids."""
        self._definitions, self._cursor = None, 0
        self._page(db, term)
        while self._cursor:
            self._page(db, term)
        self.check(db, term, "definitions", "dead")
        self._definitions = {key.decode(): value for key, value in db.hgetall(self._prefix + "definitions").items()}

    def committed(self, definitions: Mapping[str, bytes | None]) -> None:
        """Keep the copy of the definitions current."""
        if self._definitions is not None:
            for key, value in definitions.items():
                if value is None:
                    self._definitions.pop(key, None)
                else:
                    self._definitions[key] = value

    def advance(self, db: RedisDb, term: int) -> None:
        """Audit the next page of keys, if it is due."""
        if time.monotonic() >= self._due_s:
            self._page(db, term)

    def check(self, db: RedisDb, term: int, *names: str) -> None:
        """Audit these keys, which are named without the prefix."""
        self._run(db, term, "", *names)

    def _page(self, db: RedisDb, term: int) -> None:
        self._cursor = self._run(db, term, str(self._cursor))
        self._due_s = time.monotonic() + _INTERVAL_S

    def _run(self, db: RedisDb, term: int, *arguments: str) -> int:
        """Audit, then report and repair. Returns the cursor of the next page."""
        reply = db.eval(AUDIT, 1, self._prefix, term, *arguments)
        cursor, found = msgspec.convert(reply, tuple[bytes, list[tuple[bytes, int]]])
        for key, count in found:
            name = key.decode()
            self._report.on_loss(
                DataLoss(place=self._location, what=_what(name), cause=_CAUSE, count=_count(name, count))
            )
            db.eval(REPAIR, 1, self._prefix, term, name, *self._content_of(name))
        return int(cursor)

    def _content_of(self, name: str) -> Iterator[str | bytes]:
        if name != "definitions":
            return
        if self._definitions is None:
            raise StoreError(
                f"the definitions of the queues in {self._location} are gone: {_CAUSE}. Then restore a backup of the "
                f"server, or delete the keys {self._prefix}* to start empty"
            )
        for key, value in self._definitions.items():
            yield key
            yield value


def _what(name: str) -> str:
    match name.split(":"):
        case ["log", _]:
            return QUEUED
        case ["dead", _]:
            return DEAD
        case ["definitions"]:
            return "definitions of queues"
        case ["part", _] | ["dead"]:
            return "message counters"
        case _:
            return _POSITIONS


def _count(name: str, entries: int) -> int | None:
    """Return the lost entries of a key if each is one message."""
    return (entries or None) if _what(name) in (QUEUED, DEAD) else None
