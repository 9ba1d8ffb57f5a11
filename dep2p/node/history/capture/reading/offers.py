"""Decides when a durable name's program gets the messages again that it has set aside."""

import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from dep2p.node.history.capture.reading.durable import Durable

_AT_START_S: Final = 5.0
_FIRST_PAUSE_S: Final = 30.0
_PAUSE_MAX_S: Final = 3_600.0


async def keep_offering(
    durable: Durable,
    offer: Callable[[Durable], Awaitable[None]],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Call ``offer`` before any other message is read, as soon as the handler recovers, and at growing intervals."""
    with trio.move_on_after(_AT_START_S):
        await offer(durable)
    task_status.started()
    pause_s = _FIRST_PAUSE_S
    while True:
        left, durable.has_set_aside = len(durable.set_aside), trio.Event()
        if durable.has_recovered.is_set():
            durable.has_set_aside.set()
        with trio.move_on_after(pause_s if left else math.inf):
            await durable.has_set_aside.wait()
        is_moving = durable.has_set_aside.is_set() or len(durable.set_aside) < left
        pause_s = _FIRST_PAUSE_S if is_moving else min(2 * pause_s, _PAUSE_MAX_S)
        if durable.has_set_aside.is_set():
            with trio.move_on_after(pause_s):
                await durable.has_recovered.wait()
        durable.has_recovered, undecided = trio.Event(), set(durable.undecided)
        await offer(durable)
        durable.decide(undecided - durable.offered)  # no copy could be read
