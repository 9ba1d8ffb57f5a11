"""Sites that are leaves."""

from contextlib import AsyncExitStack, asynccontextmanager

import trio

from dep2p import Identity, InviteTerms, Limits, Node, Realm
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.test_sites import isolate
from tests.daemon.mqtt.world import Site


@asynccontextmanager
async def hub_and_leaves(count, network):
    async with AsyncExitStack() as stack:

        async def start(realm, host):
            node = await stack.enter_async_context(
                Node.open(realm, identity=host.identity, host=host, limits=Limits(link_idle_timeout_s=5))
            )
            return await stack.enter_async_context(Site(node).running())

        host = network.host()
        hub = await start(Realm.governed("farm", admin=host.peer_id, authority=Identity.generate()), host)
        realm = Realm.from_invite(await hub.node.governance().invite(InviteTerms(uses=count, is_leaf=True))).realm
        leaves = [await start(realm, network.host()) for _ in range(count)]
        await trio.sleep(90)
        yield [hub, *leaves]


async def test_leaves_dial_each_other_only_for_wills_that_they_subscribe_to(autojump_clock):
    network = MemoryNetwork()
    async with hub_and_leaves(3, network) as sites:
        hub, lost, watching, _ = sites
        device = await lost.connect(will=("status", b"offline"), will_flags=0x28)
        await device.publish("status", b"online", 1, retain=True)
        await trio.sleep(5)
        assert [each.peer for each in lost.node.host.connections()] == [hub.node.peer_id]
        watcher = await watching.subscriber("status")
        isolate(network, lost, sites)
        assert await watcher.payloads(wait_s=60) == [b"online", b"offline"]
        for each in (hub, *sites[2:]):
            assert await (await each.subscriber("status")).payloads() == [b"offline"]
