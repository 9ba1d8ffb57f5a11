"""What `test_name_owners.py` shares with other tests."""

from contextlib import asynccontextmanager

import trio

from dep2p import Identity, Node, Realm
from dep2p.testing import MemoryNetwork


class Members:
    """Nodes with data directories that a test starts and stops by name."""

    def __init__(self, nursery, folder):
        self._nursery, self._folder = nursery, folder
        self._network, self._realm = MemoryNetwork(), Realm.generate("shop")
        self._identities, self._running = {}, {}

    async def start(self, name, **options):
        identity = self._identities.setdefault(name, Identity.generate())
        known = [addr for node, *_ in self._running.values() for addr in node.listen_addrs()]
        host, folder = self._network.host(identity), self._folder / name
        stopping, stopped = trio.Event(), trio.Event()

        async def run(task_status):
            async with Node.open(
                self._realm, host=host, identity=identity, bootstrap=known, data_dir=folder, **options
            ) as node:
                task_status.started(node)
                await stopping.wait()
            host.kill()
            stopped.set()

        node = await self._nursery.start(run)
        self._running[name] = node, stopping, stopped
        await trio.sleep(3)
        return node

    async def stop(self, name):
        _, stopping, stopped = self._running.pop(name)
        stopping.set()
        await stopped.wait()
        await trio.sleep(60)


@asynccontextmanager
async def shop(folder):
    """The hub hosts ``orders``, the producer has used it, and storage has no queue yet."""
    async with trio.open_nursery() as nursery:
        members = Members(nursery, folder)
        hub, producer, storage = [await members.start(name) for name in ("hub", "producer", "storage")]
        await create(hub)
        assert await host_for(producer) == hub.peer_id
        yield members, hub, producer, storage
        nursery.cancel_scope.cancel()


async def create(node, **options):
    await node.queues.of().create("orders", **options)
    await trio.sleep(12)


async def host_for(node):
    return (await node.queues.find("orders")).peer or node.peer_id


def claim_regardless(node):
    """Make a node announce its queues as dep2p 0.3 does."""

    async def nobody(_name, _known):
        return None

    node.services().queue_names._owners.other_owner = nobody
