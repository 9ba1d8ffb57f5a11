"""What `test_hand_over.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from tests.node.history.capture.capture_setup import fleet
from tests.node.history.capture.clients_setup import two_clients


@asynccontextmanager
async def members(kind):
    """Yield a capturing member and others."""
    if kind == "nodes":
        async with fleet() as nodes:
            yield nodes
    else:
        async with two_clients() as clients:
            await clients[0].queues.of("team").create("readings", {"capture": "sensors.>"})
            await trio.sleep(3)
            yield clients
