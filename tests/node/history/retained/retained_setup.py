"""What `test_retained.py` shares with other tests."""

from contextlib import asynccontextmanager

from dep2p import Node, Realm
from dep2p.testing import MemoryNetwork


class Chain:
    """The members of one realm. Each has a data directory, and keeps its identity over a restart."""

    def __init__(self, folder, network=None, **realm):
        self.folder, self.realm = folder, Realm.generate("chain", **realm)
        self.network = network or MemoryNetwork(latency_s=0.005)
        self._identities, self._addrs = {}, {}

    @asynccontextmanager
    async def open(self, name, joining=None, *, is_dialable=True, **options):
        host = self.network.host(self._identities.get(name))
        self._identities[name] = host.identity
        if not is_dialable:
            host.listen_addrs = list
        realm = self.realm.with_bootstrap(self._addrs[joining.peer_id] if joining else ())
        try:
            async with Node.open(
                realm, host=host, identity=host.identity, data_dir=self.folder / name, **options
            ) as node:
                self._addrs[node.peer_id] = node.listen_addrs()
                yield node
        finally:
            host.kill()


def service(node):
    return node.services(None).retained


def table_of(node):
    return service(node)._kept[0].table


def kept(node):
    return {each.topic: each.body for each in service(node).current(">")}


async def read(node, topic=">"):
    return {each.topic: each.body for each in await node.retained(topic)}
