"""Makes senders wait while the outbox is full. Each full lane has its own waiting line, so it blocks no other."""

from bisect import insort
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper, suspend

_NEVER: Final = float("inf")

Attempt = Callable[[Hashable | None], Hashable | None]
"""Tries to append a message. Returns the full lane to wait for, or None if the message was appended or refused.

The argument is the lane whose waiting line the message heads, or None on the first try. It must not raise.
"""


class _Waiter(Struct, eq=False):
    number: int
    attempt: Attempt
    task: trio.lowlevel.Task | None
    lane: Hashable
    name: str
    """The message's handler or topic."""
    sequence: Hashable | None = None


class LogAdmission:
    """Queues the messages that wait for room in the outbox, and appends them in FIFO order as room appears.

    The waiting tasks do not append their own messages, because trio would wake them in any order.

    A message to several readers waits for one full lane at a time. The next one of its `LogEntry.sequence` may need
    another lane, or none, so it waits wherever the first of its sequence does. Each line is sorted by the start of the
    waits, so the oldest waiting message always heads a line.
    """

    def __init__(self) -> None:
        self.lines: dict[Hashable, deque[_Waiter]] = {}
        self.armed_at = _NEVER
        self._sequences: dict[Hashable, OrderedDict[_Waiter, None]] = {}
        self._numbers = count()
        self._admit_at = _NEVER
        self._is_admitting = False

    def lane_ahead(self, sequence: Hashable | None) -> Hashable | None:
        """Return the lane for which earlier messages of a sequence wait, or None if a new one need not wait for them.

        Its first message may stand behind another sequence, in the line of a lane that it no longer needs. It goes now,
        as a new message would.
        """
        while not self._is_admitting and (first := self._first_of(sequence)) is not None:
            if first.attempt(None) is not None:
                return first.lane
            self._finish(first)
        return None

    async def wait(self, lane: Hashable, attempt: Attempt, sequence: Hashable | None = None, name: str = "") -> None:
        """Queue for room in a full lane, and return once ``attempt`` has appended or refused the message."""
        waiter = _Waiter(next(self._numbers), attempt, trio.lowlevel.current_task(), lane, name, sequence)
        self.lines.setdefault(lane, deque()).append(waiter)
        if sequence is not None:
            self._sequences.setdefault(sequence, OrderedDict())[waiter] = None
        try:
            await suspend(lambda: self._leave(waiter))
        except BaseException:
            self.admit()  # a smaller message behind it may fit
            self.lane_ahead(sequence)
            raise

    async def sleep(self, lane: Hashable, attempt: Attempt, sleeper: Sleeper, name: str) -> None:
        """Queue for room like `wait`, but return only when ``sleeper`` is woken, usually by the message's commit.

        That saves the sending task one wake-up. Other messages must already be waiting for ``lane``.
        """
        self.lines[lane].append(waiter := _Waiter(next(self._numbers), attempt, None, lane, name))
        try:
            await sleeper.wait()
        except BaseException:
            if waiter in self.lines.get(waiter.lane, ()):
                self._leave(waiter)
                self.admit()
            raise

    def _first_of(self, sequence: Hashable | None) -> _Waiter | None:
        return next(iter(self._sequences.get(sequence, ())), None)

    def _leave_line(self, waiter: _Waiter) -> None:
        line = self.lines[waiter.lane]
        line.remove(waiter)
        if not line:
            del self.lines[waiter.lane]

    def _leave(self, waiter: _Waiter) -> None:
        self._leave_line(waiter)
        if waiter.sequence is not None:
            del self._sequences[waiter.sequence][waiter]
            if not self._sequences[waiter.sequence]:
                del self._sequences[waiter.sequence]

    def _finish(self, waiter: _Waiter) -> None:
        self._leave(waiter)
        if waiter.task is not None:
            trio.lowlevel.reschedule(waiter.task)

    def admit(self) -> None:
        """Retry the waiting messages. Call it after messages have left the outbox, or a reader has come or gone."""
        self._admit_at = _NEVER
        if not self.lines or self._is_admitting:
            return
        self._is_admitting = True
        # Oldest first across all lines, so that messages that one event frees keep their order whatever their topics.
        heads = sorted((line[0].number, line[0]) for line in self.lines.values())
        while heads:
            lane = (waiter := heappop(heads)[1]).lane
            first = self._first_of(waiter.sequence) or waiter
            if (blocker := waiter.attempt(lane) if first is waiter else first.lane) is lane:
                continue
            if blocker is None:
                self._finish(waiter)
            else:
                self._leave_line(waiter)
                waiter.lane = blocker
                insort(self.lines.setdefault(blocker, deque()), waiter, key=attrgetter("number"))
            if line := self.lines.get(lane):
                heappush(heads, (line[0].number, line[0]))
        self._is_admitting = False

    def admit_soon(self, at: float) -> None:
        """Ask for the messages that wait for room to be retried no later than the time ``at``."""
        self._admit_at = min(self._admit_at, at)

    def next_deadline(self) -> float | None:
        """Return when to retry the messages that wait for room, or None if no retry is scheduled."""
        return self._admit_at if self._admit_at < _NEVER else None

    def on_deadline(self, now: float) -> None:
        self.admit()
