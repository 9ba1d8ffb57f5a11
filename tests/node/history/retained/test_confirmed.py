"""An answer that no other keeper has confirmed says so, or raises."""

import pytest
import trio

from dep2p import CaughtUp, PeerNotFoundError
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.world import Site, packet, string
from tests.node.history.capture.capture_setup import all_of, isolate
from tests.node.history.retained.retained_setup import Chain, kept, read


async def leave_shop_behind(chain, office, **options):
    """The shop has the old prices, and is off while they change."""
    for topic in ("prices.tea", "prices.cocoa"):
        await office.publish(topic, b"old", retain=True)
    async with chain.open("shop", office, **options) as shop, Site(shop).running():
        await trio.sleep(60)
        assert len(kept(shop)) == 2
    await office.publish("prices.tea", b"new", retain=True)
    await office.publish("prices.cocoa", b"", retain=True)
    await trio.sleep(60)


@pytest.mark.parametrize("leaf", [False, True])
@pytest.mark.parametrize("latency_s", [0.5, 1.0])
async def test_a_restarted_member_on_a_slow_link_waits_for_the_new_values(autojump_clock, tmp_path, latency_s, leaf):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=latency_s))
    async with chain.open("office") as office:
        await leave_shop_behind(chain, office, leaf=leaf)
        async with chain.open("shop", office, leaf=leaf) as shop:
            found = await shop.retained("prices.>")
            assert ([each.body for each in found], found.is_confirmed) == ([b"new"], True)


async def subscribe_by_mqtt(site):
    client = await site.connect()
    await client.send(packet(0x82, b"\0\7\0" + string("prices/#") + b"\0"))
    suback = (await client.read(9, wait_s=30))[1]
    return sorted(await client.payloads()), b"unconfirmed" in suback


@pytest.mark.parametrize("leaf", [False, True])
async def test_mqtt_waits_for_a_starting_copy_and_marks_an_unconfirmed_one(autojump_clock, tmp_path, leaf):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=0.5))
    async with chain.open("office") as office:
        await leave_shop_behind(chain, office, leaf=leaf)
        async with chain.open("shop", office, leaf=leaf) as shop, Site(shop).running() as site:
            assert await subscribe_by_mqtt(site) == ([b"new"], False)
    async with chain.open("shop", office, leaf=leaf) as shop, Site(shop).running() as site:
        assert await subscribe_by_mqtt(site) == ([b"new"], True)


async def test_a_member_that_nobody_can_dial_keeps_values_that_come_after_it(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office, is_dialable=False) as shop:
        await trio.sleep(60)
        await office.publish("prices.tea", b"250", retain=True)
        await trio.sleep(60)
        isolate(chain.network, shop, [office])
        found = await shop.retained("prices.>")
        assert ([each.body for each in found], found.is_confirmed) == ([b"250"], False)


@pytest.mark.parametrize("leaf", [False, True])
async def test_a_new_node_without_a_network_raises_instead_of_answering_nothing(autojump_clock, tmp_path, leaf):
    chain = Chain(tmp_path)
    async with chain.open("office") as office:
        assert (await office.retained("prices.>")).is_confirmed
    async with chain.open("shop", office, leaf=leaf) as shop:
        with pytest.raises(PeerNotFoundError):
            await shop.retained("prices.>")
        if not leaf:
            await shop.publish("own.state", b"1", retain=True)
            assert await read(shop, "own.state") == {"own.state": b"1"}
            with pytest.raises(PeerNotFoundError):
                await shop.retained("prices.>")


async def test_caught_up_comes_again_when_the_confirmation_changes(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office) as shop:
        await office.publish("x", b"old", retain=True)
        await trio.sleep(30)
        async with shop.subscribe("x", retained=True) as messages:
            assert await all_of(messages, 10) == [b"old", CaughtUp(0)]
            isolate(chain.network, shop, [office])
            assert await all_of(messages, 120) == [CaughtUp(0, is_confirmed=False)]
            await office.publish("x", b"new", retain=True)
            chain.network.heal()
            assert await all_of(messages, 120) == [b"new", CaughtUp(0)]


async def test_a_subscriber_that_starts_offline_with_a_disk_is_not_kept_waiting(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office):
        await trio.sleep(10)
    async with chain.open("shop", office) as shop, shop.subscribe("x", retained=True) as messages:
        assert await all_of(messages, 30) == [CaughtUp(0, is_confirmed=False)]
        async with chain.open("office") as office:
            await office.publish("x", b"1", retain=True)
            await shop.connect(office.listen_addrs()[0])
            assert await all_of(messages, 60) == [b"1", CaughtUp(0)]
