"""Trio, for the code that a node shares with the client."""

from typing import Final

import trio

from dep2p.base.seams import threads
from dep2p.calls.queues.async_library import AsyncLibrary

TRIO: Final = AsyncLibrary(
    now=trio.current_time,
    checkpoint=trio.lowlevel.checkpoint,
    sleep=trio.sleep,
    move_on_after=trio.move_on_after,
    cancel_scope=trio.CancelScope,
    task_group=trio.open_nursery,
    event=trio.Event,
    waiting_tasks=trio.lowlevel.ParkingLot,
    limiter=trio.CapacityLimiter,
    in_thread=threads.run_sync,
)
