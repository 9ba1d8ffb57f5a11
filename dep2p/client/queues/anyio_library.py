"""Anyio, for the code that the client shares with a node."""

from typing import Final

import anyio
import anyio.lowlevel
import anyio.to_thread

from dep2p.calls.queues.async_library import AsyncLibrary


class _ParkingLot:
    def __init__(self) -> None:
        self._event: anyio.Event | None = None

    async def park(self) -> None:
        self._event = self._event or anyio.Event()
        await self._event.wait()

    def unpark_all(self) -> None:
        if self._event is not None:
            self._event.set()
            self._event = None


ANYIO: Final = AsyncLibrary(
    now=anyio.current_time,
    checkpoint=anyio.lowlevel.checkpoint,
    sleep=anyio.sleep,
    move_on_after=anyio.move_on_after,
    cancel_scope=anyio.CancelScope,
    task_group=anyio.create_task_group,
    event=anyio.Event,
    waiting_tasks=_ParkingLot,
    limiter=anyio.CapacityLimiter,
    in_thread=anyio.to_thread.run_sync,
)
