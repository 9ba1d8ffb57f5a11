"""Tells when a worker began each job, from what its broker sees. Pure.

A worker prefetches, so a job's time since its delivery is mostly a wait for a free handler. The worker starts its jobs
in the order of their delivery, and the broker knows its concurrency. So each result tells when the next job began.
"""

from collections import deque
from collections.abc import Container

JobKey = tuple[int, int]
"""Partition and number."""


class WorkerSlots:
    """The jobs of one worker. Each is running, ready for the next free handler, or behind a job of its order key."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._began_s: dict[JobKey, float] = {}
        self._ready: dict[JobKey, None] = {}
        self._order_keys: dict[JobKey, str | None] = {}
        self._lines: dict[str, deque[JobKey]] = {}
        """The jobs of each order key. Only the first is running or ready."""

    def __len__(self) -> int:
        return len(self._order_keys)

    def deliver(self, job: JobKey, order_key: str | None, now_s: float) -> None:
        """Take a job. Those with one ``order_key`` run one at a time."""
        self.settle(job, now_s)
        self._order_keys[job] = order_key
        if order_key is not None:
            self._lines.setdefault(order_key, deque()).append(job)
        if order_key is None or len(self._lines[order_key]) == 1:
            self._ready[job] = None
            self._start(now_s)

    def settle(self, job: JobKey, now_s: float) -> float | None:
        """Remove a job, and return for how many seconds it has run; None if it was not known to run."""
        if job not in self._order_keys:
            return None
        began_s = self._began_s.pop(job, None)
        self._ready.pop(job, None)
        if (order_key := self._order_keys.pop(job)) is not None:
            line = self._lines[order_key]
            was_first = line[0] == job
            line.remove(job)
            if not line:
                del self._lines[order_key]
            elif was_first:
                self._ready[line[0]] = None
        self._start(now_s)
        return None if began_s is None else now_s - began_s

    def keep_only(self, held: Container[JobKey], now_s: float) -> None:
        """Remove the jobs that have left the worker without a result, as when their channel was emptied."""
        for job in [each for each in self._order_keys if each not in held]:
            self.settle(job, now_s)

    def _start(self, now_s: float) -> None:
        while self._ready and len(self._began_s) < self._concurrency:
            del self._ready[job := next(iter(self._ready))]
            self._began_s[job] = now_s
