"""What `test_simple_consumer.py` shares with other tests."""

from typing import Any

import trio
import trio.testing

from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.admin import QueueRoute, ReceivedMessage
from dep2p.protocols.queues.names import logical_partition
from tests.node.messaging.nodes import REALM
from tests.node.queues.distributed.distributed_setup import shards
from tests.node.queues.nodes import QueueSide


async def fill(queues: Queues, count: int) -> list[str]:
    return [await queues.publish("jobs", b"%d" % number, key=f"k{number}") for number in range(count)]


async def drain(queues: Queues, *, channel: str = "c", count: int = 16, wait_s: float = 0.0) -> list[ReceivedMessage]:
    """Receive until there is nothing."""
    consumer = queues.simple_consumer("jobs", channel)
    found: list[ReceivedMessage] = []
    while got := await consumer.receive(count, wait_s=wait_s):
        found += got
    return found


def held(side: QueueSide) -> int:
    """Messages in flight in all shards there."""
    queues = [side.engine.registry.queues[REALM, name] for name in shards(side)]
    return sum(
        len(consumer.held)
        for queue in queues
        for channel in queue.channels.values()
        for consumer in channel.consumers.values()
    )


def waiting(side: QueueSide) -> int:
    """Receives that wait there."""
    return side.engine.simple.waiting


def partition_of(route: QueueRoute, key: str) -> int:
    """Where a key belongs."""
    logical = logical_partition(key)
    (found,) = [each.partition for each in route.routes if each.low <= logical < each.high]
    return found


async def until(condition: Any, limit_s: float = 60.0) -> None:
    with trio.fail_after(limit_s):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)
