"""Makes trio's jumping clock wait for worker and writer threads.

By itself it jumps whenever all tasks wait, also for a thread. Minutes of virtual time then pass during one write to a
file, and how many depends on the load of the machine.
"""

import contextlib
import math
import select
import threading
from collections.abc import Callable, Iterator
from time import monotonic
from unittest.mock import patch

import trio
import trio._threads
import trio.testing

from dep2p.base.seams import threads
from dep2p.storage.writer_thread import WriterThread

_PATIENCE_S = 3.0
"""A thread that takes longer is held by its test, which wants time to pass meanwhile."""
_LOOK_S = 0.001


class _WaitForThread(trio.abc.Instrument):
    """Keeps an idle event loop from going on until one thread's result is ready for it."""

    def __init__(self, is_ready: Callable[[], object]) -> None:
        self._is_ready = is_ready
        self._until = monotonic() + _PATIENCE_S

    def before_io_wait(self, timeout: float) -> None:
        while _is_idle():
            if self._is_ready() or monotonic() > self._until:
                self.end()
                return

    def start(self) -> None:
        clock = trio.lowlevel.current_clock()
        if isinstance(clock, trio.testing.MockClock) and clock.autojump_threshold < math.inf:
            trio.lowlevel.add_instrument(self)

    def end(self) -> None:
        with contextlib.suppress(KeyError):
            trio.lowlevel.remove_instrument(self)


def _is_idle() -> bool:
    state = trio.lowlevel.current_statistics()
    if state.run_sync_soon_queue_size:  # its thread may not have woken the loop yet
        trio.lowlevel.current_trio_token().run_sync_soon(lambda: None)
        return False
    return not state.tasks_runnable


def _is_readable(descriptor: int) -> bool:
    if descriptor < 0:  # it is closed
        return True
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(_LOOK_S * 1000))


@contextlib.contextmanager
def waiting_for_threads() -> Iterator[None]:
    """In this block, a jumping clock stands still while a thread works."""
    start_thread_soon, run_writer = trio._threads.start_thread_soon, WriterThread.run

    def start(work, deliver, name=None):
        done = threading.Event()

        def delivered(result):
            try:
                deliver(result)
            finally:
                done.set()

        start_thread_soon(work, delivered, name)
        _WaitForThread(lambda: done.wait(_LOOK_S)).start()

    async def write(writer, *arguments):
        waiting = _WaitForThread(lambda: _is_readable(writer._heard_fd))
        if threads.inline is None:
            waiting.start()
        try:
            await run_writer(writer, *arguments)
        finally:
            waiting.end()

    with patch.object(trio._threads, "start_thread_soon", start), patch.object(WriterThread, "run", write):
        yield
