"""MQTT over the log: one order, flow control between sites, and one copy of a payload."""

import trio

from dep2p import Lagged
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites
from tests.node.delivery.log.log_setup import in_a_fleet, read

SENT = [b"%d" % each for each in range(300)]


async def publish_at_once(device, qos_of):
    packets = (device.publish_packet("a/b", each, qos_of(at), packet_id=at + 1) for at, each in enumerate(SENT))
    await device.send(b"".join(packets))
    await trio.sleep(1)


async def test_a_backlog_that_is_larger_than_a_connected_session_arrives_whole(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network, backlog_bytes_max=8_000, packet_bytes_max=1_000) as (plant, hub):
        reader = await hub.subscriber("a/#", "reader", **PERSISTENT)
        network.partition(plant.node.peer_id, hub.node.peer_id)
        await publish_at_once(await plant.connect(), lambda _at: 1)
        await trio.sleep(600)
        network.heal()
        assert await reader.payloads(wait_s=120) == SENT


@in_a_fleet
async def test_a_backlog_waits_for_a_late_program_and_its_loss_is_counted(fleet):
    async with Site(fleet.hub).running() as site:
        device = await site.connect()
        for late_s, expected, lost in ((30, [b"open"], []), (400, [Lagged(1)], [1])):
            await fleet.leave_subscribed("valve", "command")
            assert await device.publish("command", b"open", 1) == 0
            fleet.network.partition(fleet.hub.peer_id, fleet.identities["valve"].peer_id)
            async with fleet.running("valve") as valve:
                await trio.sleep(80)
                fleet.network.heal()
                await trio.sleep(60 + late_s)
                async with valve.subscribe("command") as commands:
                    assert await read(commands) == expected
                assert [each.count for each in valve.losses.unacknowledged] == lost
                assert valve.counters().get("delivery_programs_returned_late", 0) == len(lost)


async def test_qos_0_does_not_overtake_qos_1_between_sites(autojump_clock):
    async with open_sites(2, network=MemoryNetwork(latency_s=0.05)) as (plant, hub):
        reader = await hub.subscriber("a/#")
        await publish_at_once(await plant.connect(), lambda at: 1 - at % 2)
        assert await reader.payloads(wait_s=5) == SENT


async def test_a_broadcast_fits_once_for_all_sessions_and_survives_a_crash(autojump_clock):
    payload, names = bytes(100_000), [f"device-{each}" for each in range(30)]
    async with open_sites(memory_bytes_max=1_000_000, backlog_bytes_max=400_000, packet_bytes_max=200_000) as (site,):
        for name in names:
            await (await site.subscriber("firmware", name, **PERSISTENT)).drop()
        assert await (await site.connect()).publish("firmware", payload, 1) == 0
        for part in (names[:10], names[10:]):
            await site.restart()
            for name in part:
                assert await (await site.connect(name, **PERSISTENT)).payloads() == [payload]
            await trio.sleep(2)
        assert not [key for key in site.store.load() if key.startswith("payload:")]
