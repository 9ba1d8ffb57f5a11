"""A gateway's browsers get each reliable message through a restart of its real daemon, while others come and go."""

from contextlib import AsyncExitStack, suppress

import pytest
import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.upgrade.daemons import UpgradedDaemon, until
from bench.upgrade.releases import THIS_TREE
from dep2p import Dep2pError, Realm
from dep2p.client import Client
from tests.node.delivery.daemons import Readers, Received

BROWSERS = 1_000
NO_PORT_MAPPING = DAEMON_OPTIONS[2:]


async def come_and_go(gateway):
    while True:
        with trio.move_on_after(0.5), suppress(Dep2pError):
            await Received().read(gateway.subscribe("news"))
        await trio.sleep(0.02)


async def started(stack, folder, realm):
    daemon = UpgradedDaemon(folder, *NO_PORT_MAPPING)
    stack.push_async_callback(daemon.kill)
    await daemon.start(THIS_TREE)
    client = await stack.enter_async_context(Client.open(data_dir=folder))
    await until("the daemon's start", client.status)
    await client.join_realm(realm)
    return daemon, client


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(600)
async def test_a_thousand_browsers_get_each_message_once_and_in_order(tmp_path):
    sent, receipts, realm = [], [], Realm.generate("team")

    async def publish(count):
        for _ in range(count):
            sent.append(b"%d" % len(sent))
            receipts.append(await author.publish_reliably("news", sent[-1], ttl_s=600))
            await trio.sleep(0.3)

    async def has_all_arrived():
        return all(len(each) >= len(sent) for each in got)

    async with AsyncExitStack() as stack:
        home, gateway = await started(stack, tmp_path / "home", realm)
        _, author = await started(stack, tmp_path / "author", realm)
        await gateway.connect((await author.listen_addrs())[0])
        async with Readers() as browsers, trio.open_nursery() as visitors:
            got = [await browsers.start(gateway.subscribe("news")) for _ in range(BROWSERS)]
            for _ in range(5):
                visitors.start_soon(come_and_go, gateway)
            await publish(3)
            await home.stop()
            await publish(3)
            await home.start(THIS_TREE)
            await publish(12)
            await until("the arrival of all messages", has_all_arrived)
            for each in receipts:
                await each.wait()
            visitors.cancel_scope.cancel()
    assert [each for each in got if each != sent] == []
