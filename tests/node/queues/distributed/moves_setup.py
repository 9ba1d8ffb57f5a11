"""What `test_moves.py` shares with other tests."""

from collections.abc import Callable

import trio

from dep2p.node.queues.public.queues import Queues
from tests.node.queues.nodes import QueueSide


async def _begin(queues: Queues, to: QueueSide) -> None:
    await queues.move("jobs", (await queues.info("jobs")).shards[0].partition, to.peer)


async def _until(queues: Queues, is_so: Callable[[str], bool] = lambda moving: not moving) -> str:
    """Wait for a state of the first partition's move; its node then."""
    until_s = trio.current_time() + 120
    while not is_so((first := (await queues.route("jobs")).partitions[0]).moving):
        assert trio.current_time() < until_s, first.moving
        await trio.sleep(0.05)
    return first.node


async def _move(queues: Queues, to: QueueSide) -> None:
    await _begin(queues, to)
    assert await _until(queues) == to.peer
