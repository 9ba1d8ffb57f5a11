"""Retained values that reach another site apart from their live messages."""

import pytest
import trio

from dep2p.pubsub.retained.service import RetainedValues
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.test_sites import isolate
from tests.daemon.mqtt.world import PERSISTENT, open_sites


@pytest.mark.parametrize("qos", [0, 2])
async def test_a_client_that_subscribes_between_the_two_gets_it_once(autojump_clock, monkeypatch, qos):
    perform, subscribed = RetainedValues._perform, trio.Event()

    monkeypatch.setattr("dep2p.daemon.mqtt.headers._TAGGED_SITES_MAX", 0)  # as among very many sites

    async def delayed(*arguments):
        await subscribed.wait()
        return await perform(*arguments)

    async with open_sites(2) as (one, other):
        early, writer = await other.subscriber("a"), await one.connect()
        monkeypatch.setattr(RetainedValues, "_perform", delayed)
        await writer.publish("a", b"x", qos, retain=True)
        assert await early.payloads() == [b"x"]
        late = await other.subscriber("a")
        assert not await late.payloads()
        subscribed.set()
        assert await late.payloads(wait_s=10) == [b"x"]
        assert not await early.payloads()


@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_a_value_from_a_partition_comes_once_to_known_and_unknown_subscriptions(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as sites:
        device, known = await sites[0].connect(), await sites[1].subscriber("status")
        await trio.sleep(10)
        isolate(network, sites[0], sites)
        unknown = await sites[2].subscriber("status")
        await device.publish("status", b"online", qos, retain=True)
        await trio.sleep(200)
        network.heal()
        assert await unknown.payloads(wait_s=120) == [b"online"]
        assert await known.payloads() == [b"online"]
        await device.publish("status", b"busy", qos, retain=True)
        assert await unknown.payloads(wait_s=60) == await known.payloads() == [b"busy"]


async def test_a_value_that_is_fetched_again_after_a_crash_is_not_repeated_at_qos_2(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        device = await sites[0].connect()
        isolate(network, sites[0], sites)
        watcher = await sites[1].subscriber("status", "watcher", **PERSISTENT)
        await device.publish("status", b"online", 2, retain=True)
        await trio.sleep(200)
        network.heal()
        assert await watcher.payloads(wait_s=120) == [b"online"]
        await sites[1].restart()
        watcher = await sites[1].connect("watcher", **PERSISTENT)
        sites[1].node.joined_realms(None)[0].services.retained.on_received("status")
        assert not await watcher.payloads(wait_s=60)
        await device.publish("status", b"busy", 2, retain=True)
        assert await watcher.payloads(wait_s=60) == [b"busy"]


@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_a_retained_will_reaches_a_subscription_that_its_site_did_not_know(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (one, second, third):
        device = await one.connect(will=("status", b"offline"), will_flags=0x20 | qos << 3)
        known, unknown = await second.subscriber("status"), await third.connect()
        network.latency_s = 0.1
        await device.stream.aclose()
        await unknown.subscribe("status")
        assert await unknown.payloads(wait_s=60) == await known.payloads() == [b"offline"]


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_removal_comes_once_with_or_without_a_partition(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        device, watcher = await sites[0].connect(), await sites[1].subscriber("badge")
        for is_cut_off in (False, True):
            await device.publish("badge", b"valid", qos, retain=True)
            assert await watcher.payloads(wait_s=60) == [b"valid"]
            if is_cut_off:
                isolate(network, sites[0], sites)
            await device.publish("badge", b"", qos, retain=True)
            await trio.sleep(200)
            network.heal()
            assert await watcher.payloads(wait_s=120) == [b""]
