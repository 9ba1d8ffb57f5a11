"""What `test_concurrent_handlers.py` shares with other tests."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Identity, Node, Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork

COUNT = 200


@pytest.fixture(params=[Node.open, Client.embedded], ids=["node", "client"])
async def realm(request):
    """A hub with a backlog, and a function that runs a program on another member."""
    network, secret, identity = MemoryNetwork(), Realm.generate("team"), Identity.generate()

    @asynccontextmanager
    async def program():
        async with request.param(secret, host=network.host(identity), identity=identity, outbox="memory") as member:
            await member.connect(hub.listen_addrs()[0])
            await trio.sleep(3)
            yield member

    host = network.host()
    async with Node.open(secret, host=host, identity=host.identity, outbox="memory") as hub:
        await hub.queues.of().create("orders", {"capture": "shop.>"})
        for number in range(COUNT):
            await hub.publish(f"shop.{number % 5}", b"%d" % number)
        yield hub, program


class Work:
    """A handler that takes a random time."""

    def __init__(self, stuck=None):
        self.stuck, self.rng = stuck, random.Random(1)
        self.begun, self.done, self.most = [], [], 0

    async def handle(self, message):
        self.begun.append(number := int(message.body))
        self.most = max(self.most, len(self.begun) - len(self.done))
        await trio.sleep(1e6 if number == self.stuck else self.rng.uniform(0.1, 0.4))
        self.done.append(number)
