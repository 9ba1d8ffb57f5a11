"""After an outage, every subscriber ends with the true state."""

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet


async def states(client):
    return {each.topic: each.payload for each in await client.messages()}


@pytest.mark.long_except("3")
@pytest.mark.parametrize("count", [2, 3])
async def test_a_clients_own_site_has_the_last_word(autojump_clock, count):
    network = MemoryNetwork()
    async with open_sites(count, network=network) as sites:
        watchers = [await each.subscriber("#") for each in sites]
        pump, meter, lamp = [
            await sites[0].connect(will=(name, b"offline"), will_flags=0x28) for name in ("pump", "meter", "lamp")
        ]
        await meter.publish("meter", b"online", 1, retain=True)
        await lamp.publish("lamp", b"online", retain=True)
        await trio.sleep(5)
        isolate(network, sites[0], sites)
        await meter.publish("meter", b"sleeping", 1, retain=True)
        await meter.send(packet(0xE0))
        await lamp.drop()
        await trio.sleep(100)
        assert set((await states(await sites[1].subscriber("#"))).values()) == {b"offline"}
        network.heal()
        await trio.sleep(150)
        true = {"meter": b"sleeping", "lamp": b"offline"}
        assert [await states(each) for each in watchers] == [{**true, "pump": b""}] * count
        assert [await states(await each.subscriber("#")) for each in sites] == [true] * count
        assert await pump.publish("still connected", b"", 1) == 0


@pytest.mark.long_except("0-closed-0", "1--2")
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize(("site", "winner"), [(0, b"closed"), (1, b"closed"), (1, b"")])
async def test_the_value_that_won_comes_last(autojump_clock, qos, site, winner):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        readers = [await each.subscriber("valve") for each in sites]
        isolate(network, sites[0], sites)
        await readers[0].publish("valve", b"open", 1, retain=True)
        await trio.sleep(100)
        await readers[site].publish("valve", winner, qos, retain=True)
        network.heal()
        await trio.sleep(120)
        for got in [await each.payloads() for each in readers]:
            assert (got.count(b"open"), got[-1]) == (1, winner)


async def test_clients_that_were_declared_dead_connect_again_unless_they_would_lose_messages(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        near, far = [await each.subscriber("#") for each in sites]
        edge = await sites[0].subscriber("set", will=("spBv1.0/plant/NDEATH/edge", b"dead"))
        kept = await sites[0].subscriber("set", "kept", will=("kept", b"dead"), **PERSISTENT)
        spared = await sites[0].subscriber("set", will=("spared", b"dead"))
        isolate(network, sites[0], sites)
        assert await far.payloads(wait_s=100) == [b"dead"] * 3
        network.heal()
        assert await near.payloads(wait_s=120) == []
        assert [await each.end_reason() for each in (edge, kept)] == [0x80] * 2
        assert await spared.publish("still connected", b"", 1) == 0
