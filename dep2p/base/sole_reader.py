"""Reports a second reader of an iterator. Taking turns would let an abandoned reader swallow an item for good."""

import logging
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

from dep2p.base.own_loop import OwnLoop

_IS_REPORTED: Final = ContextVar("is_reported", default=False)


def warn_of_second_reader(what: str) -> None:
    """Log that ``what`` has two readers, and the remedy."""
    logging.getLogger("dep2p").warning(
        "two tasks or threads wait for %s at once, so one may hang, or items may repeat or be confirmed early: use a "
        "handler with concurrency, or one reader that hands the items out; cancel a read that you give up",
        what,
    )


async def read_unreported(read: Callable[[], Awaitable[object]]) -> object:
    """For a blocking iterator that has warned already. It needs a task of its own."""
    _IS_REPORTED.set(True)
    return await read()


class SoleReader:
    """Enter it around an iterator's wait. It warns once, and raises ``RuntimeError`` in another event loop."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._own_loop = OwnLoop()
        self._waiting = 0
        self._latest: Any = None
        """Under asyncio, the last task that began to wait. It no longer counts once it is being cancelled."""
        self._has_warned = False

    def __enter__(self) -> bool:
        """Return whether another reader waits."""
        self._own_loop.check()
        is_second = self._waiting > 0 and not (self._latest is not None and self._latest.cancelling())
        if _IS_REPORTED.get():  # also for a first reader: the thread that it has overtaken may come second
            self._has_warned = True
        if is_second and not self._has_warned:
            self._has_warned = True
            warn_of_second_reader(self._what)
        if hasattr(loop := self._own_loop.loop, "create_task"):
            self._latest = sys.modules["asyncio"].current_task(loop)
        self._waiting += 1
        return is_second

    def __exit__(self, *_error: object) -> None:
        self._waiting -= 1
        if not self._waiting:
            self._latest = None
