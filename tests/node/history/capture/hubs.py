"""A realm in which hubs with copies of one capture can be stopped, started and forgotten."""

from contextlib import asynccontextmanager, suppress

import trio

from dep2p import Identity, Node, NotInFlightError, Realm
from dep2p.client import Client
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox

ROUND_S = 7
"""Enough for the copies to compare once."""


def _forgets(node, peer):
    """Let a node forget a member; False if it still takes that member for connected."""
    try:
        node.forget_member(peer)
    except ValueError as error:
        if "is connected" not in str(error):
            raise
        return False
    return True


class Hubs:
    def __init__(self, nursery, folder):
        self.nursery, self.network, self._folder = nursery, MemoryNetwork(), folder
        self._realm, self._identities, self._stops = Realm.generate("test"), {}, {}
        self.nodes, self.clients = [], []

    async def start(self, former=None, **options):
        """Start a new node, or a stopped one again."""
        host = self.network.host(self._identities[former.peer_id] if former else Identity.generate())
        self._identities[host.peer_id] = host.identity
        stopping, stopped = self._stops[host.peer_id] = trio.Event(), trio.Event()

        async def run(task_status):
            async with Node.open(self._joinable(), **self._arguments(host), **with_outbox(options)) as node:
                task_status.started(node)
                await stopping.wait()
            host.kill()
            stopped.set()

        self.nodes.append(await self.nursery.start(run))
        await trio.sleep(2)
        return self.nodes[-1]

    def _joinable(self):
        return self._realm.with_bootstrap([addr for node in self.nodes for addr in node.listen_addrs()])

    def _arguments(self, host):
        return {"host": host, "identity": host.identity, "data_dir": self._folder / host.peer_id}

    @asynccontextmanager
    async def client(self):
        async with Client.embedded(self._joinable(), **with_outbox(self._arguments(self.network.host()))) as client:
            self.clients.append(client)
            await trio.sleep(2)
            yield client

    async def add_copy(self, node=None, access=None, **options):
        node = node or await self.start()
        await node.queues.of().create("events", {"capture": "shop.>", **options}, access=access)
        await trio.sleep(ROUND_S)
        return node

    async def stop(self, node):
        stopping, stopped = self._stops[node.peer_id]
        self.nodes.remove(node)
        stopping.set()
        await stopped.wait()
        await trio.sleep(15)

    async def forget(self, node):
        for each in self.nodes:
            with trio.fail_after(60):  # a leaf learns of its hub's end only from its next hub
                while not _forgets(each, node.peer_id):  # noqa: ASYNC110 - in virtual time
                    await trio.sleep(1)
        for each in self.clients:
            await each.forget_member(node.peer_id)
        await trio.sleep(ROUND_S)

    async def lose(self, node):
        """Let the other copies catch up with a node, and end it for good."""
        await trio.sleep(ROUND_S)
        await self.stop(node)
        await self.forget(node)


@asynccontextmanager
async def hubs_and_app(folder, count=2):
    """Yield the realm, a node without a copy, and the hubs from the oldest on."""
    async with trio.open_nursery() as nursery:
        hubs = Hubs(nursery, folder)
        yield hubs, await hubs.start(), *[await hubs.add_copy() for _ in range(count)]
        nursery.cancel_scope.cancel()


async def publish(node, numbers):
    for number in numbers:
        await node.publish_reliably("shop.placed", b"%d" % number, ttl_s=86_400)
    await trio.sleep(1)


async def billing(node):
    return await node.queues.find("events", channel="billing")


async def work(queues, settle=None, **options):
    """Consume what waits in the channel, and return its numbers."""
    got = []
    async with queues.consume("events", "billing", **{"from_start": True, "max_in_flight": 50} | options) as jobs:
        with trio.move_on_after(3):
            async for job in jobs:
                got.append(int(job.body))
                await (settle(job, got[-1]) if settle else job.finish())
    return got


@asynccontextmanager
async def running(queues, style="push"):
    """Yield the growing list of the numbers that a worker has handled."""
    got = []

    async def handle(job):
        got.append(int(job.body))

    async def loop():
        async with queues.consume("events", "billing", from_start=True, exclusive=style == "exclusive") as jobs:
            async for job in jobs:
                await handle(job)
                with suppress(NotInFlightError):
                    await job.finish()

    if style in ("push", "fifo"):
        mode = "fifo" if style == "fifo" else "normal"
        async with queues.consumer("events", "billing", handle, from_start=True, mode=mode):
            yield got
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loop)
        yield got
        nursery.cancel_scope.cancel()


async def channels_of(node):
    return [each.name for each in (await node.queues.of().info("events")).channels]


def findings(node):
    """Return what `dep2p check` says about channels, with its advice."""
    found = attention_of(NodeCondition(channels=[("test", *each) for each in node.services().channel_troubles()]))
    return " ".join(f"{each.text}. {each.todo}" for each in found)
