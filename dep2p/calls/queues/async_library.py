"""What shared code needs of trio or anyio. A daemon loads no anyio, and an asyncio program no trio."""

import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NamedTuple, Protocol


class Signal(Protocol):
    """An event that is set once."""

    def set(self) -> None: ...
    def is_set(self) -> bool: ...
    async def wait(self) -> None: ...


class WaitingTasks(Protocol):
    """Tasks that wait for a condition, as in trio's ``ParkingLot``."""

    async def park(self) -> None: ...
    def unpark_all(self) -> object: ...


class _Cancellable(Protocol):
    def cancel(self) -> None: ...


class TaskGroup(Protocol):
    """A nursery of trio, or a task group of anyio."""

    @property
    def cancel_scope(self) -> _Cancellable: ...
    def start_soon(self, function: Callable[..., Coroutine[Any, Any, Any]], /, *arguments: Any) -> object: ...


class AsyncLibrary(NamedTuple):
    """The library's own functions, so that a call costs no more than a direct one."""

    now: Callable[[], float]
    checkpoint: Callable[[], Awaitable[None]]
    sleep: Callable[[float], Awaitable[None]]
    move_on_after: Callable[[float], AbstractContextManager[object]]
    cancel_scope: Callable[..., AbstractContextManager[object]]
    task_group: Callable[[], AbstractAsyncContextManager[TaskGroup]]
    event: Callable[[], Signal]
    waiting_tasks: Callable[[], WaitingTasks]
    limiter: Callable[[int], object]
    in_thread: Callable[..., Awaitable[Any]]


class _TimedCore[E](Protocol):
    def next_deadline(self) -> float | None: ...
    def on_time(self, now: float, /) -> E: ...


class Timer:
    """Wakes a core at its deadlines."""

    def __init__(self, library: AsyncLibrary) -> None:
        self._library = library
        self._sleeper = library.waiting_tasks()
        self.at: float = -math.inf
        """The deadline that it waits for. Call `wake` when the core has an earlier one."""

    def wake(self) -> None:
        """Ask the core for its next deadline again."""
        self._sleeper.unpark_all()

    async def run[E](self, core: _TimedCore[E], do: Callable[[E], None]) -> None:
        """Carry out the effects of each deadline with ``do``, until cancelled."""
        while True:
            at = core.next_deadline()
            self.at = math.inf if at is None else at
            with self._library.cancel_scope(deadline=self.at):
                await self._sleeper.park()
            do(core.on_time(self._library.now()))
