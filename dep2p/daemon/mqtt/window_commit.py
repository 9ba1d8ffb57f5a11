"""One commit for each window of the publishers.

A client sends its next messages as soon as it has acknowledgements. A commit that started with the first of them would
make the others wait for two commits, and the window would stay split from then on.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from dep2p.protocols.mqtt.journal import BrokerJournal
from dep2p.protocols.timing.linger import MESSAGES_MIN
from dep2p.storage.queue_commit import QueueCommit
from dep2p.storage.queue_store import QueueStore

_REFILL_S: Final = 0.002
"""How long after a commit the next one may wait for the rest of a window."""
_WINDOW_MAX: Final = 64
"""With this many messages, a commit is a small part of their cost."""


class WindowCommit(QueueCommit):
    """Under load, a commit waits briefly for as many messages as were in flight at the end of the last one."""

    def __init__(self, store: QueueStore, journal: BrokerJournal, after: Callable[[], None]) -> None:
        super().__init__(
            store,
            journal,
            before=lambda: None,
            after=after,
            is_busy=lambda: self.is_under_load,
            may_wait_until=self._rest_due_s,
        )
        self._journal = journal
        self._window = 0
        self._refilled_at_s = 0.0

    @property
    def is_under_load(self) -> bool:
        """Whether several messages were in flight at the end of the last commit."""
        return self._window >= MESSAGES_MIN

    def _rest_due_s(self) -> float:
        return self._refilled_at_s if self.is_under_load and self._journal.held_acks < self._window else -math.inf

    async def _write_one(self) -> bool:
        journal = self._journal
        released = journal.held_acks
        may_go_on = await super()._write_one()
        self._window = min(_WINDOW_MAX, released + journal.held_acks)
        self._refilled_at_s = trio.current_time() + _REFILL_S
        return may_go_on
