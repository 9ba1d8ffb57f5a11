"""Caches the time of a capture's oldest message, so that showing it to an operator never waits for the store."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import StoreError
from dep2p.node.history.capture.envelope import first_stored_us
from dep2p.node.queues.broker.inspector import QueueInspector
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.queue import Queue

_PAUSE_S: Final = 2.0
_HEAD_ITEMS: Final = 32
"""A new copy may store live messages before it fetches older ones, so the oldest is sought among this many."""
_HEAD_BYTES: Final = 262_144


class HistoryStart:
    """Keeps ``queue.retention.since_s``, the Unix time of the oldest stored message, up to date.

    It reads the store only after a start or a removal, or if the first messages are no longer in memory.
    """

    def __init__(self, inspector: QueueInspector, queue: Queue) -> None:
        self._inspector = inspector
        self._retention = queue.retention
        self._log = queue.logs[queue.partition_ids[0]]
        self._known_for: int | None = None if self._log.visible else 0
        """The offset up to which the log was trimmed when the time was cached; None if the store must be read."""

    def stored(self, messages: Sequence[QueuedMessage]) -> None:
        """Update the time from newly committed messages that are still in memory. Those fetched from another copy may
        be the oldest."""
        if self._known_for is None:
            return
        if messages:
            self._include(messages[0])
        elif self._retention.since_s is None:
            self._known_for = None

    async def run(self) -> None:
        """Read the oldest message's time again whenever the log has been trimmed, until cancelled."""
        while True:
            await trio.sleep(_PAUSE_S)
            if (trimmed := self._log.trimmed) != self._known_for:
                with suppress(StoreError):  # the engine reports a store that fails
                    head = await self._inspector.page(self._log, trimmed + 1, _HEAD_ITEMS, _HEAD_BYTES)
                    self._retention.since_s, self._known_for = None, trimmed
                    for message in head:
                        self._include(message)

    def _include(self, message: QueuedMessage) -> None:
        stored_s = first_stored_us(message) / 1e6
        if stored_s:  # a damaged message has no time
            self._retention.since_s = min(stored_s, self._retention.since_s or stored_s)
