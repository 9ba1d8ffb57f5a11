"""Embedded members, of which one meets the others over a thin link."""

import random
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import trio

from dep2p import Node, Realm
from dep2p.client import Client
from tests.outboxes import with_outbox
from tests.simulation.thin_links.link import ThinNetwork


class ThinWorld:
    """`near` and further members share a quick network. So does `far`, until `meet` gives it the thin link."""

    def __init__(self, stack, nursery, kbit, rtt_s):
        self.stack, self.nursery, self.link = stack, nursery, (kbit, rtt_s)
        self.nodes, self.size_bytes, self.began_s, self.is_partial = {}, 0, None, False
        self.network, self.realm, self.hosts, self.got = ThinNetwork(), Realm.generate("team"), {}, []

    def folder(self):
        return self.stack.enter_context(tempfile.TemporaryDirectory())

    async def enter(self, manager):
        async def hold(task_status):
            async with manager as value:
                task_status.started(value)
                await trio.sleep_forever()

        return await self.nursery.start(hold)

    async def add(self, realm=None, identity=None, **options):
        host = self.network.host(identity)
        options = dict(host=host, identity=host.identity, data_dir=self.folder()) | options
        bootstrap = [each.addr for each in self.hosts.values()][:1]
        with patch.object(Node, "__init__", autospec=True, side_effect=Node.__init__) as made:
            client = await self.enter(Client.embedded(realm or self.realm, bootstrap=bootstrap, **with_outbox(options)))
        self.nodes[client] = made.call_args.args[0]
        self.hosts[client] = host
        return client

    async def pair(self, **options):
        self.near = await self.add()
        self.far = await self.add(**options)
        self.near_id, self.far_id = self.hosts[self.near].peer_id, self.hosts[self.far].peer_id
        await trio.sleep(5)

    async def part(self):
        await trio.sleep(15)
        self.network.far = self.far_id
        for host in self.hosts.values():
            if host.peer_id != self.far_id:
                self.network.partition(host.peer_id, self.far_id)
                for connection in host.connections(self.far_id):
                    connection.end("the link is down")
                    connection.twin.end("the link is down")
        await trio.sleep(30)

    async def meet(self):
        if self.network.far is None:
            await self.part()
        self.network.thin = self.link
        self.network.heal()
        self.began_s = trio.current_time()
        await self.far.connect(self.hosts[self.near].addr)
        await trio.sleep(3)

    async def until(self, count):
        while len(set(self.got)) < count:  # noqa: ASYNC110  (virtual time)
            await trio.sleep(2)

    async def note(self, message):
        self.got.append(bytes(message.body[:8]))


@asynccontextmanager
async def thin_world(kbit, rtt_s=0.05):
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        made = ThinWorld(stack, nursery, kbit, rtt_s)
        try:
            yield made
        finally:
            made.network.thin = made.network.thin and (1e9, 0)
            nursery.cancel_scope.cancel()


def bodies(count, size_bytes):
    chance = random.Random(1)
    return [b"%08d" % number + chance.randbytes(size_bytes - 8) for number in range(count)]


async def each_of(items, call):
    """Call for all items, a hundred at once."""
    for start in range(0, len(items), 100):
        async with trio.open_nursery() as batch:
            for item in items[start : start + 100]:
                batch.start_soon(call, item)
