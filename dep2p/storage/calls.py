"""Runs the blocking calls of a store in threads, one at a time, and gives each a deadline.

A thread cannot be interrupted, so a deadline releases the callers and lets the call go on. No other call starts until
it has ended. A late commit therefore still reports its real outcome, and is neither lost nor written twice.
"""

import contextlib
import contextvars
import logging
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NoReturn

import outcome
import trio

from dep2p.base.seams import threads, time
from dep2p.errors import StoreError, StoreUnknownError
from dep2p.storage.health import StoreHealth
from dep2p.storage.writer_thread import POLL_S, WriterThread

logger: logging.Logger = logging.getLogger("dep2p.storage")

DEADLINE_S: Final = 16.0
"""Seconds that a call may block other callers. A driver reconnects for 15 s, and its error has the better cause."""
READ_DEADLINE_S: Final = 60.0
"""Seconds that a caller waits for its own read. Loading a very large queue is slow but healthy."""
_PAUSE_S: Final = 2.0
"""A gap this long between two polls means that the whole process was paused. The store then gets as long to answer."""

OnOverdue = Callable[[str], None]
"""Called with the cause, again and again, while a call is past its deadline. It fails the callers that wait."""


class StoreCalls:
    """All calls of one store, and its health."""

    def __init__(self, location: str) -> None:
        self.health: StoreHealth = StoreHealth(location)
        self.writer: WriterThread = WriterThread("dep2p.commit")
        self.is_stopping: bool = False
        """Set it before the last writes: they do not wait for a silent store."""
        self._limiter = trio.CapacityLimiter(1)
        self._in_store = threading.Lock()
        """Held by the thread that is in the store. The limiter only orders the calls that wait."""
        self._is_abandoned = False
        self._is_closed = False

    @property
    def is_busy(self) -> bool:
        """Whether a call is in progress."""
        return bool(self._limiter.borrowed_tokens) or self._in_store.locked()

    async def read[T](self, function: Callable[[], T]) -> T:
        """Call a function that changes nothing. Raises what it raises, and StoreError at the deadline."""
        has_begun = False

        def begin() -> T:
            nonlocal has_begun
            has_begun = True
            return function()

        def poll() -> None:
            self.health.note_waiting()
            if self.health.call_age_s >= (READ_DEADLINE_S if has_begun else DEADLINE_S):
                raise StoreError(self.health.silence)

        await trio.lowlevel.checkpoint_if_cancelled()
        return await self._in_thread(begin, poll, shield=False)

    async def open[T](self, function: Callable[[], T]) -> T:
        """Call a function that starts a store. It may convert a large file or wait for a lease, so only the driver's
        timeouts and a cancellation end the wait."""

        def poll() -> None:
            if self.health.call_age_s >= DEADLINE_S:
                self.health.note_waiting()
            self._abandon_if_stopping()

        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            return await self._in_thread(function, poll, shield=True)
        except StoreUnknownError:
            await trio.lowlevel.checkpoint_if_cancelled()
            raise

    async def complete[T](self, function: Callable[[], T], on_overdue: OnOverdue) -> T:
        """Call a function whose outcome is needed, also past the deadline or after a cancellation.

        Raises what it raises, and StoreUnknownError when the node stops while the store is silent.
        """
        return await self._in_thread(function, partial(self._poll, on_overdue), shield=True)

    async def commit(self, work: Callable[[], None], meanwhile: Callable[[], None] | None, overdue: OnOverdue) -> None:
        """As `complete`, in the writer's thread. For ``meanwhile`` see `WriterThread.run`."""
        self._require_present()
        poll = partial(self._poll, overdue)
        try:
            self._limiter.acquire_on_behalf_of_nowait(self)
        except trio.WouldBlock:
            await _polled(partial(self._limiter.acquire_on_behalf_of, self), poll, shield=True)
        try:
            await self.writer.run(partial(self._timed, work), meanwhile, _except_after_a_pause(poll))
        finally:
            self._limiter.release_on_behalf_of(self)
        self.health.note_answer()

    async def read_in_steps[T](self, function: Callable[[Callable[[], None]], T]) -> T:
        """Call a long function in a thread. It gets a function to call between its steps, during which commits go on.

        That one raises when the caller is cancelled, and StoreError when the store is closed.
        """
        token = trio.lowlevel.current_trio_token()
        is_wanted = True

        async def let_others_pass() -> None:
            async with self._limiter:
                pass

        def pause() -> None:
            self.health.end_call()
            self._in_store.release()
            try:
                if threads.inline is None:
                    trio.from_thread.run(let_others_pass, trio_token=token)
            finally:
                self._in_store.acquire()
                self.health.begin_call()
            if self._is_closed or not is_wanted:
                raise StoreError(f"{self.health.location} was closed meanwhile")

        async def run() -> T:
            await let_others_pass()
            return await threads.run_sync(self._timed, partial(function, pause), abandon_on_cancel=True)

        def poll() -> None:
            nonlocal is_wanted
            is_wanted = not _is_cancelled()
            self.health.note_waiting()
            if self.health.call_age_s >= READ_DEADLINE_S or (self.health.is_silent and not is_wanted):
                is_wanted = False
                raise StoreError(self.health.silence)

        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            return await _polled(run, poll, shield=True)
        except StoreError:
            await trio.lowlevel.checkpoint_if_cancelled()
            raise

    async def aclose(self, close: Callable[[], None]) -> None:
        """Close the store with this function, also after a cancellation. A silent store is closed when it answers."""
        self.is_stopping = self._is_closed = True
        try:
            await self.complete(close, lambda _cause: None)
        except StoreUnknownError:
            threading.Thread(target=self._close_late, args=(close,), name="dep2p.close", daemon=True).start()
        finally:
            self.writer.close()

    def _close_late(self, close: Callable[[], None]) -> None:
        with contextlib.suppress(StoreError), self._in_store:
            close()

    async def _in_thread[T](self, function: Callable[[], T], poll: Callable[[], None], *, shield: bool) -> T:
        self._require_present()

        async def run() -> T:
            # trio returns the limiter's token when the thread ends, also after a cancellation.
            work = partial(self._timed, function)
            return await threads.run_sync(work, abandon_on_cancel=True, limiter=self._limiter)

        result = await _polled(run, poll, shield=shield)
        self.health.note_answer()
        return result

    def _timed[T](self, function: Callable[[], T]) -> T:
        with self._in_store:
            self.health.begin_call()
            try:
                return function()
            finally:
                self.health.end_call()

    def _poll(self, on_overdue: OnOverdue) -> None:
        self.health.note_waiting()
        self._abandon_if_stopping()
        if self.health.call_age_s >= DEADLINE_S:
            on_overdue(self.health.silence)

    def _abandon_if_stopping(self) -> None:
        if self.health.delays_stop and (self.is_stopping or _is_cancelled()):
            self._is_abandoned = True
            logger.warning("stopping without the store, which keeps what was acknowledged: %s", self.health.silence)
            self._raise_abandoned()

    def _require_present(self) -> None:
        if self._is_abandoned:
            self._raise_abandoned()

    def _raise_abandoned(self) -> NoReturn:
        raise StoreUnknownError(f"the node stopped before the store in {self.health.location} answered")


def _is_cancelled() -> bool:
    return trio.current_effective_deadline() == float("-inf")


def _except_after_a_pause(poll: Callable[[], None]) -> Callable[[], None]:
    """Return a ``poll`` that is skipped for a moment after the first pause of the process.

    SIGSTOP or a paused container also stops the store's thread. Its call is old when the process continues, although
    the store is healthy.
    """
    polled_s = time.monotonic()
    resumed_s: float | None = None

    def poll_unless_paused() -> None:
        nonlocal polled_s, resumed_s
        before_s, polled_s = polled_s, time.monotonic()
        if resumed_s is None and polled_s - before_s >= _PAUSE_S:
            resumed_s = polled_s
        if resumed_s is None or polled_s - resumed_s >= _PAUSE_S:
            poll()

    return poll_unless_paused


async def _polled[T](wait: Callable[[], Awaitable[T]], poll: Callable[[], None], *, shield: bool) -> T:
    """Return the result of ``wait``, and call ``poll`` regularly meanwhile. An error of ``poll`` cancels the wait.

    The wait has a task of its own, so that it keeps its place in line, and the caller need not wait for its end.
    """
    scope, done, poll = trio.CancelScope(), trio.Event(), _except_after_a_pause(poll)
    results: list[outcome.Outcome[T]] = []

    async def run() -> None:
        with scope:
            try:
                results.append(outcome.Value(await wait()))
            except Exception as error:  # the caller raises it
                results.append(outcome.Error(error))
            done.set()

    trio.lowlevel.spawn_system_task(run, context=contextvars.copy_context())
    try:
        while True:
            with trio.move_on_after(POLL_S, shield=shield):
                await done.wait()
            if results:
                return results.pop().unwrap()
            poll()
    finally:
        scope.cancel()
