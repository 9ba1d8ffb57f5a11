"""Tasks that run request handlers one after the other: waking an idle one costs a fraction of spawning another."""

import contextvars
import logging
from typing import Final, Protocol

import trio
from outcome import Value

logger: logging.Logger = logging.getLogger("dep2p.io")

_IDLE_MAX: Final = 128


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
        self._nursery: trio.Nursery | None = None
        self._context = contextvars.Context()
        self.spawned: int = 0

    def serve_in(self, nursery: trio.Nursery) -> None:
        """Set the nursery of the worker tasks."""
        self._nursery = nursery
        self._context = contextvars.copy_context()

    def start(self, work: Work) -> None:
        """Run ``work`` in a task of its own for that time, with a fresh copy of the context."""
        if self._idle:
            task = self._idle.pop()
            task.context = self._context.copy()
            trio.lowlevel.reschedule(task, Value(work))
        elif self._nursery is not None:
            self.spawned += 1
            self._context.run(self._nursery.start_soon, self._serve, work)

    async def _serve(self, first: Work) -> None:
        box = [first]  # emptied when the work begins: an idle worker keeps no request in memory
        del first
        while box or len(self._idle) < _IDLE_MAX:
            try:
                with trio.CancelScope() as scope:
                    await self._run_works(scope, box)
            except Exception:  # a handler's own nursery failed while it was cancelled
                logger.exception("a cancelled handler failed")

    async def _run_works(self, scope: trio.CancelScope, box: list[Work]) -> None:
        """Run works until one is cancelled or enough workers are idle. One scope serves many works."""
        idle, task = self._idle, trio.lowlevel.current_task()

        def leave(_raise_cancel: object) -> trio.lowlevel.Abort:
            idle.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        while box or len(idle) < _IDLE_MAX:
            if box:
                work = box.pop()
            else:
                idle.append(task)
                work = await trio.lowlevel.wait_task_rescheduled(leave)
            work.scope = scope
            try:
                await work.run()
            finally:
                work.scope = None
            if work.is_cancelled:
                return
            del work
