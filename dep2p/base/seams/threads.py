"""Blocking work, which runs in trio's thread pool. A simulation runs it in the event loop instead."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import trio

InlineRunner = Callable[[Callable[[], Any]], Awaitable[Any]]

inline: InlineRunner | None = None
"""Set in a simulation. Code that has a thread of its own passes its work to this function instead."""


def replace(runner: InlineRunner | None) -> InlineRunner | None:
    """Pass all blocking work to ``runner``, or to threads if it is None. Return the previous runner."""
    global inline
    previous, inline = inline, runner
    return previous


async def run_sync[*Arguments, T](
    work: Callable[[*Arguments], T],
    *arguments: *Arguments,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
) -> T:
    """Call a blocking function, as ``trio.to_thread.run_sync`` does."""
    if (runner := inline) is None:
        return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=abandon_on_cancel, limiter=limiter)
    await trio.lowlevel.checkpoint_if_cancelled()
    async with limiter or nullcontext():
        with trio.CancelScope(shield=True):
            result: T = await runner(lambda: work(*arguments))
            return result
    raise AssertionError("a shielded scope was cancelled")
