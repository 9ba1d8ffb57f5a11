"""What `test_clients.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from dep2p import Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox


@asynccontextmanager
async def capturing_client(backlog=0, **options):
    host = MemoryNetwork().host()
    async with Client.embedded(
        Realm.generate("team"), host=host, identity=host.identity, **with_outbox(options)
    ) as client:
        await client.queues.of("team").create("readings", {"capture": "sensors.>"})
        for number in range(backlog):
            await client.publish("sensors.a", b"%d" % number)
        await trio.sleep(1)
        yield client


@asynccontextmanager
async def two_clients(**options):
    network, realm = MemoryNetwork(), Realm.generate("team")
    one, two = network.host(), network.host()
    async with (
        Client.embedded(realm, host=one, identity=one.identity, **with_outbox(options)) as first,
        Client.embedded(realm, host=two, identity=two.identity, **with_outbox(options)) as second,
    ):
        await second.connect((await first.listen_addrs())[0])
        await trio.sleep(1)
        yield first, second
