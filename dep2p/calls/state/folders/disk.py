"""Runs the work on a disk in a thread, or in the event loop of a simulation."""

from collections.abc import Callable, Iterator

import anyio.to_thread

from dep2p.base.own_loop import runs_in_trio
from dep2p.calls.files.steps import next_step
lazy from dep2p.base.seams import threads


async def on_disk[T](work: Callable[[], T]) -> T:
    """Call a blocking function. A cancellation waits for it."""
    return await (threads.run_sync(work) if runs_in_trio() else anyio.to_thread.run_sync(work))


async def in_steps[R](work: Iterator[R | None]) -> list[R]:
    """Run a generator to its end, and return its records. It can be cancelled where it yields."""
    records: list[R] = []
    while True:
        found, is_over = await next_step(work, run=on_disk)
        records += found
        if is_over:
            return records
