"""How a client's FIFO consumer knows that its lease still lasts. Pure.

The daemon keeps the lease and reports its loss. But a daemon that is paused reports nothing, and a program that was
paused runs its handlers before it has read the report. So only an answer of the broker proves the lease, for a while.
"""

from collections.abc import Iterable
from typing import Final

from dep2p.protocols.queues.clients.process_queue import Phase, ProcessQueue, ProcessQueueEntry

_STEP_SHARE: Final = 0.25
_SURE_SHARE: Final = 0.75
"""The broker counts a lease from the last heartbeat before its answer, and heartbeats are a sixth of a lease apart."""


class LeaseProof:
    """The rules for one length of the lease."""

    def __init__(self, lease_s: float) -> None:
        self.step_s: float = lease_s * _STEP_SHARE
        """How often to ask `to_touch`."""
        self._sure_s = lease_s * _SURE_SHARE

    def to_touch(self, queues: Iterable[ProcessQueue], now: float) -> list[ProcessQueueEntry]:
        """Return the messages whose touch renews an ageing proof: the running ones, and one for those that wait."""
        found: list[ProcessQueueEntry] = []
        since = now - self.step_s
        for queue in queues:
            ageing = [
                each for each in queue.entries.values() if each.proven_at <= since and each.phase is not Phase.SETTLING
            ]
            running = [each for each in ageing if each.phase is Phase.RUNNING]
            found += running or (ageing[:1] if queue.proven_at <= since else [])
        return found

    def is_in_doubt(self, entry: ProcessQueueEntry, now: float) -> bool:
        """Whether another consumer may have the message's partition by now."""
        return now - entry.proven_at >= max(self._sure_s, entry.patience_s)
