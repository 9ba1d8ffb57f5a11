"""A task for work that a caller's timeout must not interrupt, such as the reconnection of a feed or a session."""

import contextvars
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import anyio

from dep2p.base.own_loop import runs_in_trio
from dep2p.client.reconnection.outages import DaemonWatch
from dep2p.control.errors import DaemonUnreachableError

_NAME: Final = "dep2p reconnection"


class RecoveryTask[T]:
    """Work that belongs to no task group. It ends with its client at the latest."""

    def __init__(self, watch: DaemonWatch, work: Callable[[], Awaitable[T]]) -> None:
        """Create it in a task of the client's event loop; any callback may `start` it."""
        self._watch = watch
        self._work = work
        self._loop = None if runs_in_trio() else sys.modules["asyncio"].get_running_loop()
        self._call_soon: Callable[[Callable[[], None]], object] = (
            sys.modules["trio"].lowlevel.current_trio_token().run_sync_soon
            if self._loop is None
            else self._loop.call_soon_threadsafe
        )
        self._context = contextvars.copy_context()
        self._scope = anyio.CancelScope()
        self._task: object = None
        self._outcome: tuple[T] | Exception | None = None
        self._ended = anyio.Event()

    @property
    def has_ended(self) -> bool:
        """Whether `result` has nothing to wait for."""
        return self._ended.is_set()

    def start(self) -> None:
        """Begin the work, unless it has begun or was cancelled."""
        if self._watch.is_closed:
            self.cancel()
        if self._task is None and not self.has_ended:
            self._watch.recoveries[self] = self.aclose
            if self._loop is None:
                spawn = sys.modules["trio"].lowlevel.spawn_system_task
                self._task = spawn(self._run, name=_NAME, context=self._context)
            else:
                self._task = task = self._loop.create_task(self._run(), name=_NAME, context=self._context)
                task.add_done_callback(self._end)  # asyncio can cancel a task before its first step

    async def _run(self) -> None:
        try:
            with self._scope:
                if not self._scope.cancel_called:
                    self._outcome = (await self._work(),)
        except Exception as error:
            self._outcome = error
        finally:
            self._end()

    def _end(self, _task: object = None) -> None:
        self._watch.recoveries.pop(self, None)
        self._ended.set()

    async def result(self) -> T:
        """Wait for the work, and return or raise what it did. Cancelling the wait does not disturb the work."""
        self.start()
        await self._ended.wait()
        if isinstance(self._outcome, tuple):
            return self._outcome[0]
        raise self._outcome or DaemonUnreachableError("the client was closed while it waited for its daemon")

    def cancel(self) -> None:
        """End the work, or keep it from starting."""
        self._scope.cancel()
        if self._task is None:
            self._end()

    def cancel_soon(self) -> None:
        """Do as `cancel`, from any thread or from the garbage collector."""
        with suppress(RuntimeError):  # the event loop has ended, and the work with it
            self._call_soon(self.cancel)

    async def aclose(self) -> None:
        """Do as `cancel`, and wait for the task."""
        self.cancel()
        if not self.has_ended:
            with anyio.CancelScope(shield=True):
                await self._ended.wait()
