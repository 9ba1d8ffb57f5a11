"""The thread in which a relay uses its database."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue


class DatabaseThread:
    """Runs calls in order. Unlike the threads of an executor or of anyio, it lets a program exit while a call hangs."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def start(self) -> None:
        """Start the thread."""
        threading.Thread(target=self._work, name="dep2p outbox relay", daemon=True).start()

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        """Call a function after those that were submitted before."""
        future: Future[T] = Future()

        def call() -> None:
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

        self._calls.put(call)
        return future

    def end(self) -> None:
        """Let the thread end after the submitted calls, without waiting for it."""
        self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
