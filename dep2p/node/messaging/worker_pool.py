"""Tasks that run request handlers one after the other: waking an idle one costs a fraction of spawning another.

A handler without an ``await`` needs no task at all: docs/design/messaging.md.
"""

import contextvars
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import trio

logger: logging.Logger = logging.getLogger("dep2p.messaging")

_IDLE_MAX: Final = 128
_AT_ONCE_SHARE: Final = 0.8
_AT_ONCE_AHEAD_S: Final = 0.001
"""Inline handlers block the reader of their connection. They may use that share of its time, in bursts this long."""


class Work(Protocol):
    """Work to run in a worker."""

    scope: trio.CancelScope | None
    """Set while it runs: cancel it to stop the work. The scope outlives the work, so never keep it."""
    is_cancelled: bool
    """The owner of the work sets this when it cancels the scope."""

    async def run(self) -> None:
        """Do the work. It must handle its own exceptions; only cancellation leaves it."""
        ...


class Workers:
    """A pool without an upper bound: the caller of `start` bounds the work."""

    def __init__(self) -> None:
        self._idle: list[trio.lowlevel.Task] = []
        self._due: deque[Work] = deque()
        """One job for each task that was woken. trio runs those tasks in any order, so each takes the oldest."""
        self._nursery: trio.Nursery | None = None
        self._context = contextvars.Context()
        self._time: Callable[[], float] = trio.current_time
        self._paid_at_s = 0.0
        """The time at which inline jobs are back within their share."""
        self.spawned: int = 0

    def serve_in(self, nursery: trio.Nursery) -> None:
        """Set the nursery of the worker tasks."""
        self._nursery = nursery
        self._context = contextvars.copy_context()
        self._time = trio.lowlevel.current_clock().current_time

    def run_at_once(self, work: Work) -> bool:
        """Run a work that cannot wait in this very step, with a fresh copy of the context.

        Returns False, with nothing done, when such works have had their time.
        """
        began_s, paid_at_s = self._time(), self._paid_at_s
        if paid_at_s - began_s > _AT_ONCE_AHEAD_S or self._nursery is None:
            return False
        running = work.run()
        try:
            self._context.copy().run(running.send, None)
        except StopIteration:
            owed_s = (self._time() - began_s) / _AT_ONCE_SHARE
            self._paid_at_s = (paid_at_s if paid_at_s > began_s else began_s) + owed_s
            return True
        running.close()
        raise RuntimeError("a coroutine that must not suspend has suspended")

    def start(self, work: Work) -> None:
        """Run ``work`` in a pooled task, with a fresh copy of the context. Jobs begin in order."""
        if self._idle:
            self._due.append(work)
            task = self._idle.pop()
            task.context = self._context.copy()
            trio.lowlevel.reschedule(task)
        elif self._nursery is not None:
            self.spawned += 1
            self._context.run(self._nursery.start_soon, self._serve)
            self._due.append(work)

    def start_first(self, works: Sequence[Work]) -> None:
        """Do `start` for jobs that begin before all those that have yet to begin."""
        for each in works:
            self.start(each)
        self._due.rotate(len(works))

    async def _serve(self) -> None:
        box = [self._due.popleft()]  # emptied when the work begins: an idle worker keeps no request in memory
        while box or len(self._idle) < _IDLE_MAX:
            try:
                with trio.CancelScope() as scope:
                    await self._run_works(scope, box)
            except Exception:  # a handler's own nursery failed while it was cancelled
                logger.exception("a cancelled handler failed")

    async def _run_works(self, scope: trio.CancelScope, box: list[Work]) -> None:
        """Run jobs until one is cancelled or enough workers are idle. One cancel scope serves many jobs."""
        idle, task = self._idle, trio.lowlevel.current_task()

        def leave(_raise_cancel: object) -> trio.lowlevel.Abort:
            idle.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        while box or len(idle) < _IDLE_MAX:
            if box:
                work = box.pop()
            else:
                idle.append(task)
                await trio.lowlevel.wait_task_rescheduled(leave)
                work = self._due.popleft()
            work.scope = scope
            try:
                await work.run()
            finally:
                work.scope = None
            if work.is_cancelled:
                return
            del work


async def restore_context(clean: contextvars.Context) -> None:
    """Give this task a copy of ``clean``, after a handler has set a context variable in it.

    A task that calls one handler after another first tests ``task.context != clean``, which takes constant time for an
    unchanged copy.
    """
    trio.lowlevel.current_task().context = clean.copy()
    await trio.lowlevel.cancel_shielded_checkpoint()  # a task enters its context at each step
