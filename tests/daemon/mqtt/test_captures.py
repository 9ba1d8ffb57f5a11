"""What a site has acknowledged reaches the queue that captures it."""

import pytest
import trio

from dep2p import Limits
from dep2p.protocols.queues.options import QueueOptions
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.sites_setup import NUMBERS
from tests.daemon.mqtt.world import Site
from tests.node.realm.rights.certificates import bodies


@pytest.mark.parametrize("version", [4, 5])
async def test_every_acknowledged_message_is_captured_after_an_outage_that_fills_the_outbox(autojump_clock, version):
    network, limits = MemoryNetwork(), Limits(delivery_queue_items_max=16, delivery_age_max_s=20)
    async with open_nodes(2, network=network, limits=limits) as (node, hub), Site(node).running() as site:
        await hub.queues.of("test").create("log", QueueOptions(capture="a.>"))
        await trio.sleep(8)
        network.partition(node.peer_id, hub.peer_id)
        for connection in (*node.host.connections(hub.peer_id), *hub.host.connections(node.peer_id)):
            connection.abort("the hub is down")
        device = await site.connect(version=version)
        acknowledged = [each for each in NUMBERS if await device.publish("a/b", each, 1) == 0]
        await trio.sleep(60)
        network.heal()
        await trio.sleep(90)
        async with hub.subscribe("a.>", since_s=3_600) as history:
            assert await bodies(history) == acknowledged != []
