"""The messages of a capture that retention spares, because durable names have set them aside. Pure.

There may be 100,000 of them, and retention runs with each commit, so whatever follows from them is worked out once.
"""

import struct
from collections.abc import Collection, Iterable
from typing import Final

from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.range_set import Ranges, as_ranges

HELD_NOTE: Final = "held"
"""The queue's note with the offsets of these messages."""
_OFFSET: Final = struct.Struct(">Q")


def held_note(offsets: Iterable[int]) -> bytes | None:
    """Return the value of `HELD_NOTE`."""
    return b"".join(map(_OFFSET.pack, sorted(offsets))) or None


class SparedMessages:
    """One value of `HELD_NOTE`."""

    def __init__(self, note: bytes) -> None:
        self.note: bytes = note
        self.offsets: Ranges = Ranges(as_ranges(each for (each,) in _OFFSET.iter_unpack(note)))
        self.emptied_periods: set[int] = set()
        """The ends of the expired periods of which only spared messages are left."""
        self._size_bytes: int | None = None
        self._first_other: dict[int, int] = {}

    def size_bytes(self, logs: Collection[PartitionLog]) -> int:
        """Return the size of their bodies."""
        if self._size_bytes is None:
            parts = ((log, part) for each in self.offsets for log in logs for part in log.stored(*each))
            self._size_bytes = sum(log.size_of(*part) for log, part in parts)
        return self._size_bytes

    def first_other(self, log: PartitionLog) -> int:
        """Return the first offset whose message is neither removed nor spared. It may be beyond the log's end."""
        offset = max(self._first_other.get(log.id, 0), log.trimmed + 1)
        while passed := self.offsets.around(offset) or log.gaps.around(offset):
            offset = passed[1] + 1
        self._first_other[log.id] = offset
        return offset

    def oldest_other(self, log: PartitionLog) -> tuple[int, int] | None:
        """Return the first range of a log's finished messages that are not spared."""
        offset = self.first_other(log) if self.offsets else 0
        while kept := log.kept.first_from(offset):
            if (spared := self.offsets.first_from(kept[0])) is None:
                return kept
            if spared[0] > kept[0]:
                return kept[0], min(kept[1], spared[0] - 1)
            offset = spared[1] + 1
        return None
