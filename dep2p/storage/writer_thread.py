"""The thread in which a store's commits run: one for all of them, cheaper to wake than one of a pool."""

import socket
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

import trio

from dep2p.base.seams import threads
from dep2p.base.system.sockets import read_socket, wakeup_pair, write_socket

_MEANWHILE_S: Final = 0.001
"""Seconds after which other work goes on when a store does not report that it waits (its server may be away)."""
_DONE: Final = b"d"
POLL_S: Final = 0.25
"""Seconds between two checks of the deadline of a call."""


class WriterThread:
    """Runs one call after the other; started by the first one, and ended by `close`.

    The thread needs the GIL again after each statement, and would wait for it each time while the event loop is busy.
    The loop therefore pauses first, and works while the thread waits for the disk.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._heard_fd = -1
        self._computing: threading.Lock | None = None
        """Locked while the event loop has to pause."""
        self._is_working = False
        self._error: BaseException | None = None

    def notify_waiting(self) -> None:
        """Report, in the thread, that the call now only waits for a disk or a server."""
        computing, self._computing = self._computing, None
        if computing is not None:
            computing.release()

    async def run(
        self,
        work: Callable[[], None],
        meanwhile: Callable[[], None] | None = None,
        poll: Callable[[], None] = lambda: None,
    ) -> None:
        """Return when ``work`` has ended in the thread, also after a cancellation; raises what it raises.

        ``meanwhile`` is called here when ``work`` calls `notify_waiting`, soon if it does not, and in any case once.
        ``poll`` is called every `POLL_S`. If it raises, the work is abandoned, and only `close` may follow.
        """
        if threads.inline is not None:
            with trio.CancelScope(shield=True):
                try:
                    if meanwhile is not None:
                        meanwhile()
                finally:
                    await threads.inline(work)
            return
        if self._thread is None:
            self._start()
        computing = threading.Lock()
        computing.acquire()
        self._computing, self._error = computing, None
        self._is_working = True
        self._jobs.put(work)
        try:
            if meanwhile is not None:
                # This blocks all tasks on purpose: any of them would take the GIL from the thread.
                computing.acquire(timeout=_MEANWHILE_S)
                meanwhile()
        finally:
            await self._wait(poll)
        if self._error is not None:
            raise self._error

    async def _wait(self, poll: Callable[[], None]) -> None:
        while True:
            with trio.move_on_after(POLL_S, shield=True):
                await trio.lowlevel.wait_readable(self._heard_fd)
                break
            poll()
        read_socket(self._heard_fd, (memoryview(bytearray(_DONE)),))
        self._is_working = False

    def _start(self) -> None:
        self._heard_fd, notify_fd = wakeup_pair()
        # A daemon thread, so that the process can exit while a disk hangs.
        self._thread = threading.Thread(
            target=self._work, args=(self._heard_fd, notify_fd), name=self._name, daemon=True
        )
        self._thread.start()

    def _work(self, heard_fd: int, notify_fd: int) -> None:
        while (work := self._jobs.get()) is not None:
            try:
                work()
            except BaseException as error:
                self._error = error
            del work  # frees the batch before the next one arrives
            self.notify_waiting()
            write_socket(notify_fd, _DONE)
        socket.close(heard_fd)
        socket.close(notify_fd)

    def close(self) -> None:
        """End the thread. Does not wait for abandoned work. Idempotent."""
        thread, self._thread = self._thread, None
        if thread is not None:
            trio.lowlevel.notify_closing(self._heard_fd)
            self._jobs.put(None)
            if not self._is_working:
                thread.join()
