"""What a push consumer remembers of messages that it has run and holds no more, for their next delivery. Pure.

The queue counts only deliveries. It knows neither the tries that a FIFO consumer makes itself, nor their delays.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from dep2p.protocols.queues.clients.process_queue import ProcessQueueEntry

EARLIER_RUNS_MAX: Final = 32_768
"""The most messages to remember. The oldest are evicted, since other consumers may have finished them."""


class _Runs(NamedTuple):
    last_run: int
    excused_runs: int
    retry_at: float
    patience_s: float


class EarlierRuns:
    """The memory of one consumer."""

    def __init__(self) -> None:
        self._runs: OrderedDict[tuple[int, int], _Runs] = OrderedDict()

    def remember(self, entry: ProcessQueueEntry) -> None:
        """Remember a message that leaves without a result, if it has run."""
        if entry.last_run:
            runs = _Runs(entry.last_run, entry.excused_runs, entry.retry_at, entry.patience_s)
            self._runs[entry.partition, entry.seq] = runs
            if len(self._runs) > EARLIER_RUNS_MAX:
                self._runs.popitem(last=False)

    def restore(self, entry: ProcessQueueEntry) -> None:
        """Let a new delivery go on where the last one of its message has ended."""
        if self._runs and (runs := self._runs.pop((entry.partition, entry.seq), None)) is not None:
            entry.last_run, entry.excused_runs, entry.retry_at, entry.patience_s = runs
            entry.attempts = max(entry.attempts, runs.last_run + 1)

    def forget(self, entry: ProcessQueueEntry) -> None:
        """Forget one message."""
        self._runs.pop((entry.partition, entry.seq), None)

    def lose_patience(self, entry: ProcessQueueEntry) -> None:
        """Take back the patience with a message whose lease turned out to be lost."""
        if (runs := self._runs.get(key := (entry.partition, entry.seq))) is not None:
            self._runs[key] = runs._replace(patience_s=0.0)

    def clear(self) -> None:
        """Forget all."""
        self._runs.clear()
