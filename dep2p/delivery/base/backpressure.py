"""Makes senders wait while the outbox is full. Each full lane has its own waiting line, so it blocks no other."""

from collections import deque
from collections.abc import Callable, Hashable
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper, suspend

_NEVER: Final = float("inf")

Attempt = Callable[[Hashable | None], Hashable | None]
"""Tries to append a message. Returns None when the attempt is over, or else the full lane to wait for.

The argument is the lane whose waiting line the message heads, or None on the first try. It must not raise.
"""


class _Waiter(Struct, eq=False):
    attempt: Attempt
    task: trio.lowlevel.Task | None
    lane: Hashable


class LogAdmission:
    """Appends waiting messages in FIFO order on behalf of their tasks, which trio would wake in any order."""

    def __init__(self) -> None:
        self.lines: dict[Hashable, deque[_Waiter]] = {}
        self.armed_at = _NEVER
        self._admit_at = _NEVER
        self._is_admitting = False

    async def wait(self, lane: Hashable, attempt: Attempt) -> None:
        """Wait in a lane's line until ``attempt`` has succeeded."""
        waiter = _Waiter(attempt, trio.lowlevel.current_task(), lane)
        self.lines.setdefault(lane, deque()).append(waiter)
        try:
            await suspend(lambda: self._leave(waiter))
        except BaseException:
            self.admit()  # a smaller message behind it may fit
            raise

    async def sleep(self, lane: Hashable, attempt: Attempt, sleeper: Sleeper) -> None:
        """Join a lane's existing waiting line, and return only when the message's commit wakes ``sleeper``."""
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
        """Set a deadline for the next `admit`."""
        self._admit_at = min(self._admit_at, at)

    def next_deadline(self) -> float | None:
        """Return when waiting messages try again at the latest."""
        return self._admit_at if self._admit_at < _NEVER else None

    def on_deadline(self, now: float) -> None:
        self.admit()
