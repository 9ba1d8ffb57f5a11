"""What `test_hub_changes.py` shares with other tests."""

from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from dep2p import AccessDeniedError, Identity, InviteTerms, Lagged, Node, Realm
from dep2p.protocols.netcheck.state import NetworkState, RelayService
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox


class Site:
    """Nodes with fixed identities, which know only their inviter at first."""

    def __init__(self, nursery):
        self.network, self.nursery, self.nodes = MemoryNetwork(latency_s=0.05), nursery, []
        self.options, self.skipped_keys = {}, 0

    async def add(self, via=None, *, relay=False, leaf=False, cut_from=(), **options):
        host = self.network.host(Identity(bytes([len(self.nodes) + self.skipped_keys + 1]) * 32))
        if relay:
            host.network_said = NetworkState(service=RelayService(True, "members", 0, 0, 0, 0))
        for other in cut_from:
            self.network.partition(host.peer_id, other.peer_id, direct_only=True)
        if via is None:
            realm = Realm.governed("farm", admin=host.peer_id, authority=Identity.generate())
        else:
            invite = Realm.from_invite(await self.nodes[0].governance().invite(InviteTerms(), via.listen_addrs()))
            realm = replace(invite.realm.with_bootstrap(invite.addrs), is_leaf=leaf)
        self.nodes.append(await self.start(host, realm, **options))
        await trio.sleep(5)
        return self.nodes[-1]

    async def start(self, host, realm, **options):
        async def run(task_status):
            async with Node.open(
                realm, host=host, identity=host.identity, **self.options, **with_outbox(options)
            ) as node:
                task_status.started(node)
                await trio.sleep_forever()

        return await self.nursery.start(run)

    async def read(self, node, topic):
        """Return a list that grows by each number and each `Lagged` that the node receives."""

        async def run(task_status):
            async with node.subscribe(topic) as messages:
                task_status.started(got := [])
                with suppress(AccessDeniedError):
                    while True:
                        each = await anext(messages)
                        got.append(each if isinstance(each, Lagged) else int(each.body))

        got = await self.nursery.start(run)
        await trio.sleep(2)
        return got


@asynccontextmanager
async def open_site():
    async with trio.open_nursery() as nursery:
        yield Site(nursery)
        nursery.cancel_scope.cancel()


def hubs_of(node):
    return node.membership().topology.hubs()


def up_at(node):
    return {each.peer for each in node.members() if each.state == "up"}


async def two_hubs(site):
    """Return two hubs that are no admins, and a leaf of each."""
    admin = await site.add()
    hubs = [await site.add(admin, relay=True) for _ in range(2)]
    leaves = {}
    site.skipped_keys += 3  # a leaf's key decides its hub, and the next four keys give the same one
    while len(leaves) < 2:
        leaf = await site.add(hubs[0], leaf=True)
        await trio.sleep(15)
        leaves[hubs_of(leaf)] = leaf
    return hubs, [leaves[(hub.peer_id,)] for hub in hubs]
