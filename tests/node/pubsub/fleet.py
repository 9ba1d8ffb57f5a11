"""Two hubs and their leaves, on a network in memory."""

from contextlib import AsyncExitStack, asynccontextmanager

import trio

from dep2p import InviteTerms, Node, Realm
from dep2p.testing import MemoryNetwork
from tests.node.pubsub.nodes import host_of, until
from tests.outboxes import with_outbox


class Fleet:
    def __init__(self, stack, options):
        self.network, self.realm, self._stack, self._options = MemoryNetwork(), Realm.generate("farm"), stack, options
        self.hubs, self.leaves, self.is_governed = [], [], False

    async def add(self, **options):
        host, known = self.network.host(), [addr for hub in self.hubs for addr in hub.listen_addrs()]
        realm = self.realm
        if self.is_governed:
            realm = Realm.from_invite(await self.hubs[0].governance().invite(InviteTerms(), known)).realm
        return await self._stack.enter_async_context(
            Node.open(
                realm, host=host, identity=host.identity, bootstrap=known, **self._options, **with_outbox(options)
            )
        )

    def hub_of(self, leaf):
        return next(hub for hub in self.hubs if hub.peer_id in leaf.membership().topology.hubs())

    async def lose_hub_of(self, leaf):
        """Kill a leaf's hub, and return the other one when all leaves are there."""
        lost = self.hub_of(leaf)
        host_of(lost).kill()
        self.hubs.remove(lost)
        await until(
            lambda: all(each.pubsub().hubs.connected() == [self.hubs[0].peer_id] for each in self.leaves), within_s=60
        )
        await trio.sleep(1)
        return self.hubs[0]


@asynccontextmanager
async def open_fleet(leaves=2, is_governed=False, **options):
    async with AsyncExitStack() as stack:
        fleet = Fleet(stack, options)
        for _ in range(2):
            fleet.hubs.append(await fleet.add())
            if is_governed and not fleet.is_governed:
                await fleet.hubs[0].governance().rotate()
                fleet.is_governed = True
        await trio.sleep(30)
        fleet.leaves = [await fleet.add(leaf=True) for _ in range(leaves)]
        await trio.sleep(30)
        yield fleet
