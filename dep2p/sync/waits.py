"""How a thread waits for the event loop of a blocking client, and what ends the wait early."""

import asyncio
import math
import threading
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

import anyio

from dep2p.base.arguments import check_number
from dep2p.client.background import CALLING_THREAD
from dep2p.client.link.blocking_shell import SIGNAL_CHECK_S

DEADLINE_S: Final = ContextVar("dep2p.sync.deadline_s", default=math.inf)
"""The end of the innermost `timeout`, on the clock of ``time.monotonic()``, which is asyncio's too."""
HANDLER_RUN: Final[ContextVar["HandlerRun | None"]] = ContextVar("dep2p.sync.handler_run", default=None)


@contextmanager
def timeout(seconds: float) -> Generator[None]:
    """Limit the total time that blocking clients wait inside the block. A wait still in progress after ``seconds``
    raises ``TimeoutError``; an iterator loses no item as a result. The program's own code is not interrupted."""
    check_number(seconds, "timeout(): seconds")
    token = DEADLINE_S.set(min(DEADLINE_S.get(), time.monotonic() + seconds))
    try:
        yield
    finally:
        DEADLINE_S.reset(token)


def timed_out() -> TimeoutError:
    """Return the error of a wait that `timeout` ends."""
    return TimeoutError("dep2p.sync.timeout() has expired")


class ThreadLatch:
    """An event that is set once. Unlike ``threading.Event`` it has no lock that Ctrl-C could leave locked."""

    __slots__ = ("_lock", "is_set")

    def __init__(self) -> None:
        self.is_set: bool = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """Wake the waiting threads. Call it in one thread only."""
        if not self.is_set:
            self.is_set = True
            self._lock.release()

    def wait(self, until_s: float = math.inf, unless: "ThreadLatch | None" = None) -> bool:
        """Wait until it is set, the timeout passes, or ``unless`` is set; return whether it is set."""
        while not (self.is_set or (unless is not None and unless.is_set)):
            if (left_s := until_s - time.monotonic()) <= 0:
                break
            if self._lock.acquire(timeout=min(left_s, SIGNAL_CHECK_S)):
                self._lock.release()
        return self.is_set


class LoopCall:
    """Work that a thread gives to the event loop, within that thread's `timeout`."""

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self._work = work
        self.deadline_s: float = DEADLINE_S.get()
        self._caller = threading.current_thread()
        self._cancel: Callable[[], object] | None = None
        self.handler_run: HandlerRun | None = HANDLER_RUN.get()
        self.over: ThreadLatch = ThreadLatch()
        self.is_cancelled: bool = False
        self.has_result: bool = False
        self.result: object = None
        self.error: Exception | None = None

    async def run(self, cancel_task: Callable[[], object] | None = None) -> None:
        """Do the work, in a task of the loop. With ``cancel_task``, which ends that task, it has no deadline."""
        DEADLINE_S.set(math.inf)  # tasks that the work starts inherit this context, and outlive the call
        HANDLER_RUN.set(None)
        CALLING_THREAD.set(self._caller)
        try:
            with anyio.CancelScope(deadline=self.deadline_s) if cancel_task is None else nullcontext() as scope:
                self._cancel = cancel_task if scope is None else scope.cancel
                if not self.is_cancelled:
                    self.result = await self._work()
                    self.has_result = True
            if scope is not None and scope.cancelled_caught and not self.is_cancelled:
                self.error = timed_out()
        except Exception as error:
            self.error = error
        finally:
            self.over.set()

    def cancel(self) -> None:
        """End the work. Call it in the loop."""
        self.is_cancelled = True
        if self._cancel is not None:
            self._cancel()


class HandlerRun:
    """One call of a program's handler. A thread cannot be cancelled, so the handler's calls of a client are."""

    def __init__(self, pool: object) -> None:
        self.pool: object = pool
        """The threads of the client that has called the handler."""
        self.is_cancelled: bool = False
        self.cancel_call: Callable[[], object] | None = None
        """Cancels the call in which the handler waits."""

    def cancel(self) -> None:
        """End the handler's current call, and refuse its later ones."""
        self.is_cancelled = True
        if (cancel_call := self.cancel_call) is not None:
            cancel_call()

    def check(self) -> None:
        """Raises ``asyncio.CancelledError`` when the handler is cancelled."""
        if self.is_cancelled:
            raise asyncio.CancelledError("the handler was cancelled: it timed out, or its client was closed")
