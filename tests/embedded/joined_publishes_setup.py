"""What `test_joined_publishes.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from dep2p.testing import MemoryNetwork
from tests.embedded.embedded_client_setup import in_memory


@asynccontextmanager
async def jobs_at(place, **options):
    network = MemoryNetwork()
    async with (
        in_memory(network=network) as broker,
        in_memory(network=network, bootstrap=await broker.listen_addrs()) as client,
    ):
        await trio.sleep(5)
        queues = broker.queues.of() if place == "own" else client.queues.at(await broker.peer_id())
        await queues.create("jobs", options, nodes=["self", await client.peer_id()] if place == "distributed" else [])
        await queues.create_channel("jobs", "workers")
        yield queues
