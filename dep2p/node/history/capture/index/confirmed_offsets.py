"""Remembers which messages of a copy another copy has stored too, so that a member can see what exists only here."""

from contextlib import suppress
from typing import Final

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.wire import decode, encode
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges

_NOTE: Final = "confirmed"
_RANGES_MAX: Final = 256
"""Beyond this, the newest ranges are dropped. Their messages count as unconfirmed until the next comparison."""


class _Confirmed(Struct):
    ranges: list[tuple[int, int]]


class ConfirmedOffsets:
    """The offsets of one loaded capturing queue whose messages another copy has had."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._ranges = Ranges()
        with suppress(KeyError, ProtocolError):
            self._ranges = Ranges(decode(queue.notes[_NOTE], _Confirmed).ranges)

    @property
    def unconfirmed(self) -> int:
        """The number of stored messages that no other copy has confirmed."""
        log = self._log
        return sum([log.count(low, high) for low, high in self._ranges.outside(log.trimmed + 1, log.visible)])

    def add(self, ranges: list[tuple[int, int]]) -> bool:
        """Confirm inclusive ranges of offsets with the next commit. Return whether any was new."""
        new = [(low, high) for low, high in ranges if low <= high and self._ranges.outside(low, high)]
        if not new or self._queue.is_deleted:
            return False
        for low, high in [(0, self._log.trimmed), *new]:
            self._ranges.add_range(low, high)
        self._ranges = Ranges(kept := list(self._ranges)[:_RANGES_MAX])
        self._queue.set_note(_NOTE, encode(_Confirmed(kept)))
        return True
