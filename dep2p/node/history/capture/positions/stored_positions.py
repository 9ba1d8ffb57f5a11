"""Stores a large position as two notes: a base that is seldom rewritten, and the difference from it.

The base is rewritten once the differences since have cost as much as the position itself, and at a clean stop. A
release that knows only the base therefore finds the whole position, unless the node has crashed.
"""

import sys
from collections import Counter
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.differences import WHOLE_BYTES_MAX, applied, difference
from dep2p.protocols.queues.queue import Queue

_CHANGED: Final = "changed-"


class StoredPositions:
    """Reads and writes those notes of a queue that hold an encoded position."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._latest: dict[str, bytes] = {}
        """The positions that are newer than their bases."""
        self._written: Counter[str] = Counter()
        """The bytes of all differences that were written since a position's base."""
        self._is_stopping = False
        for name in [each for each in queue.notes if each.startswith(_CHANGED)]:
            key = name.removeprefix(_CHANGED)
            try:
                self._latest[key] = applied(queue.notes[key], queue.notes[name], sys.maxsize)
            except KeyError, ProtocolError:  # a release without differences has rewritten or removed the base
                queue.set_note(name, None)

    @property
    def note_count(self) -> int:
        """The number of the queue's notes, without the differences."""
        return len(self._queue.notes) - len(self._latest)

    def get(self, key: str) -> bytes:
        """Return a position; empty if there is none."""
        return self._latest.get(key) or self._queue.notes.get(key, b"")

    def set(self, key: str, raw: bytes | None) -> None:
        """Store a position with the next commit; None removes it."""
        queue = self._queue
        if raw and len(raw) > WHOLE_BYTES_MAX and key in queue.notes and not self._is_stopping:
            changes = difference(queue.notes[key], raw)
            self._written[key] += len(changes)
            if self._written[key] < len(raw):
                queue.set_note(_CHANGED + key, changes)
                self._latest[key] = raw
                return
        del self._written[key]
        queue.set_note(key, raw)
        if self._latest.pop(key, None) is not None:
            queue.set_note(_CHANGED + key, None)

    def drain(self) -> None:
        """Store each position whole with the next commit, and so all later ones."""
        self._is_stopping = True
        for key, raw in list(self._latest.items()):
            self.set(key, raw)
