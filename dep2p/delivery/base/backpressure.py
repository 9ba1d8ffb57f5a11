"""Makes senders wait while the outbox is full. Each full lane has its own waiting line, so it blocks no other."""

from collections import deque
from collections.abc import Callable, Hashable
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
    attempt: Attempt
    task: trio.lowlevel.Task | None
    lane: Hashable


class LogAdmission:
    """Queues the messages that wait for room in the outbox, and appends them in FIFO order as room appears.

    The waiting tasks do not append their own messages, because trio would wake them in any order.
    """

    def __init__(self) -> None:
        self.lines: dict[Hashable, deque[_Waiter]] = {}
        self.armed_at = _NEVER
        self._admit_at = _NEVER
        self._is_admitting = False

    async def wait(self, lane: Hashable, attempt: Attempt) -> None:
        """Queue for room in a full lane, and return once ``attempt`` has appended or refused the message."""
        waiter = _Waiter(attempt, trio.lowlevel.current_task(), lane)
        self.lines.setdefault(lane, deque()).append(waiter)
        try:
            await suspend(lambda: self._leave(waiter))
        except BaseException:
            self.admit()  # a smaller message behind it may fit
            raise

    async def sleep(self, lane: Hashable, attempt: Attempt, sleeper: Sleeper) -> None:
        """Queue for room like `wait`, but return only when ``sleeper`` is woken, usually by the message's commit.

        That saves the sending task one wake-up. Other messages must already be waiting for ``lane``.
        """
        self.lines[lane].append(waiter := _Waiter(attempt, None, lane))
        try:
            await sleeper.wait()
        except BaseException:
            if waiter in self.lines.get(waiter.lane, ()):
                self._leave(waiter)
                self.admit()
            raise

    def _leave(self, waiter: _Waiter) -> None:
        line = self.lines[waiter.lane]
        line.remove(waiter)
        if not line:
            del self.lines[waiter.lane]

    def admit(self) -> None:
        """Retry the waiting messages. Call it after messages have left the outbox, or a reader has come or gone."""
        self._admit_at = _NEVER
        if not self.lines or self._is_admitting:
            return
        self._is_admitting = True
        for lane, line in list(self.lines.items()):
            while line and (blocker := line[0].attempt(lane)) is not lane:
                self._leave(waiter := line[0])
                if blocker is not None:
                    waiter.lane = blocker
                    self.lines.setdefault(blocker, deque()).append(waiter)
                elif waiter.task is not None:
                    trio.lowlevel.reschedule(waiter.task)
        self._is_admitting = False

    def admit_soon(self, at: float) -> None:
        """Ask for the messages that wait for room to be retried no later than the time ``at``."""
        self._admit_at = min(self._admit_at, at)

    def next_deadline(self) -> float | None:
        """Return when to retry the messages that wait for room, or None if no retry is scheduled."""
        return self._admit_at if self._admit_at < _NEVER else None

    def on_deadline(self, now: float) -> None:
        self.admit()
