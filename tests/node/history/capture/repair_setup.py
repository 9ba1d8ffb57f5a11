"""What `test_repair.py` shares with other tests."""

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import isolate


@pytest.fixture
def network(autojump_clock):
    return MemoryNetwork()


async def cut_off(network, node, others):
    isolate(network, node, others)
    for other in others:
        await other.host.disconnect(node.peer_id)
        await node.host.disconnect(other.peer_id)


async def stored(node):
    async with node.queues.of().export("readings") as exported:
        return [each.body async for each in exported]


async def add_copy(node, **options):
    await node.queues.of().create("readings", {"capture": "sensors.>", **options})
    await trio.sleep(8)
