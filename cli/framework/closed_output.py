"""Ends a command that waits for something to print when its reader has gone, as in ``dep2p subscribe chat | head -1``.

Without this, only the next write would notice, and on a quiet topic that may never come.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final
lazy import asyncio
lazy import select

lazy import anyio

_LOOK_S: Final = 0.2


def is_output_closed() -> bool:
    """Whether stdout is a pipe or socket that nobody reads any more. Windows cannot tell."""
    if sys.platform == "win32" or not hasattr(select, "poll"):
        return False
    poll = select.poll()
    try:
        poll.register(sys.stdout, select.POLLOUT)
    except OSError, TypeError, ValueError:  # it has no descriptor
        return False
    return any(events & (select.POLLERR | select.POLLHUP) for _descriptor, events in poll.poll(0))


@contextmanager
def until_output_closes() -> Generator[None]:
    """Leave the block, without an error, when stdout has lost its reader."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def look() -> None:  # asyncio cannot wait for a hang-up alone, and a pipe is nearly always writable
        nonlocal timer
        if is_output_closed():
            scope.cancel()
        else:
            timer = loop.call_later(_LOOK_S, look)

    with anyio.CancelScope() as scope:
        timer = loop.call_later(_LOOK_S, look)
        try:
            yield
        finally:
            timer.cancel()
