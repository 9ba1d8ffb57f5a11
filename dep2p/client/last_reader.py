"""Decides whether leaving a `subscribe` or `listen` block confirms the message that was read last."""

import threading
from typing import Any

from dep2p.base.own_loop import runs_in_trio
from dep2p.client.background import CALLING_THREAD, task_getter


class LastReader:
    """Remembers the task or thread that got a block's last message. Create it in the client's event loop."""

    def __init__(self) -> None:
        self._loop_ident = threading.get_ident()
        self._current_task = task_getter()
        self._reader: Any = None

    def note(self) -> None:
        """Record the caller as the reader."""
        self._reader = self._caller()

    def _caller(self) -> object:
        if threading.get_ident() != self._loop_ident:  # a blocking client takes a buffered message without its loop
            return threading.current_thread()
        return CALLING_THREAD.get() or self._current_task()

    def has_finished(self) -> bool:
        """Whether the reader is done with its message, now that the caller leaves the block without an error.

        Another task may have been cancelled in the middle of its work. Only asyncio tells how a task has ended, as
        a program needs that reads with `asyncio.gather` or `asyncio.wait`. A thread that has raised looks finished too.
        """
        reader = self._reader
        if reader is None or reader is self._caller():
            return True
        if isinstance(reader, threading.Thread) or runs_in_trio():
            return False
        return reader.done() and not (reader.cancelled() or reader.cancelling()) and reader.exception() is None
