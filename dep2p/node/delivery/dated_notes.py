"""Stored key-value entries about other members' lanes. They expire after 60 days unchanged, so none pile up."""

from typing import Final

import trio

from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.types import TTL_MAX_S
from dep2p.protocols.timing.steady_clock import EARLIEST_S

_DAY_S: Final = 86_400
_DATE_BYTES: Final = 4


class DatedNotes:
    """A key-value map that is stored as outbox notes under one key prefix. Entries expire 60 days after a write."""

    def __init__(self, context: DeliveryContext, prefix: str) -> None:
        self._context = context
        self._prefix = prefix
        self._reviewed = 0

    def get(self, key: str) -> bytes:
        """Return the value of a key, or empty bytes if it has none."""
        return self._context.notes.get(self._prefix + key, b"")[_DATE_BYTES:]

    def set(self, key: str, value: bytes) -> None:
        """Store a value with the next commit."""
        context = self._context
        today = max(0, context.clock.unix_us(trio.current_time())) // (_DAY_S * 1_000_000)
        context.note(self._prefix + key, today.to_bytes(_DATE_BYTES) + value)
        if today != self._reviewed:
            self._reviewed = today
            for name in [name for name in context.notes if name.startswith(self._prefix)]:
                written_s = int.from_bytes(context.notes[name][:_DATE_BYTES]) * _DAY_S
                if EARLIEST_S <= written_s < today * _DAY_S - 2 * TTL_MAX_S:
                    context.note(name, None)

    def remove(self, key: str) -> None:
        self._context.note(self._prefix + key, None)

    def remove_all(self, start: str) -> None:
        """Remove the values whose keys begin with ``start``."""
        for name in [name for name in self._context.notes if name.startswith(self._prefix + start)]:
            self._context.note(name, None)
