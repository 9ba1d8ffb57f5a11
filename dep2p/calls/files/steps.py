"""Runs the work on a disk in short steps, so that a transfer can report, and be cancelled, between them."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from anyio.to_thread import run_sync

from dep2p.base.seams import time

STEP_S: Final = 0.5
STEP_BYTES: Final = 2 << 20


async def next_step[R](
    work: Iterator[R | None],
    weight: Callable[[R], int] = lambda _: 0,
    *,
    run: Callable[[Callable[[], tuple[list[R], bool]]], Awaitable[tuple[list[R], bool]]] | None = None,
) -> tuple[list[R], bool]:
    """Advance ``work`` in a thread. Return its records, and whether it has ended. It yields None where it may pause.

    A switch of threads costs more than a small file does, so one step takes many. ``run`` replaces anyio's threads.
    """

    def step() -> tuple[list[R], bool]:
        records: list[R] = []
        size_bytes, deadline_s = 0, time.monotonic() + STEP_S
        for record in work:
            if record is not None:
                records.append(record)
                size_bytes += weight(record)
            if size_bytes >= STEP_BYTES or time.monotonic() >= deadline_s:
                return records, False
        return records, True

    return await (run or run_sync)(step)
