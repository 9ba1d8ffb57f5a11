"""What `test_leaves.py` shares with other tests."""

from contextlib import AsyncExitStack, asynccontextmanager

import trio

from dep2p import Identity, InviteTerms, Limits, Node, Realm
from tests.daemon.mqtt.world import Site


@asynccontextmanager
async def hub_and_leaves(count, network, *, has_listener=True, folder=None, **settings):
    async with AsyncExitStack() as stack:

        async def start(realm, host):
            node = await stack.enter_async_context(
                Node.open(
                    realm,
                    identity=host.identity,
                    host=host,
                    data_dir=folder and folder / host.peer_id,
                    outbox="auto" if folder else "memory",
                    limits=Limits(link_idle_timeout_s=5),
                )
            )
            site = Site(node, **settings)
            return await stack.enter_async_context(site.running()) if has_listener or host is not first else site

        first = host = network.host()
        hub = await start(Realm.governed("farm", admin=host.peer_id, authority=Identity.generate()), host)
        realm = Realm.from_invite(await hub.node.governance().invite(InviteTerms(uses=count, is_leaf=True))).realm
        leaves = [await start(realm, network.host()) for _ in range(count)]
        await trio.sleep(20)
        yield [hub, *leaves]


def updated_sites(leaf):
    return [peer for peer, each in leaf.server.site.broker.federation.sites.items() if each.run]
