"""Retained values that reach another site apart from their live messages."""

import pytest
import trio

from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.node.history.retained.service import RetainedValues
from dep2p.node.history.retained.value_copy import ValueCopy
from dep2p.protocols.capture.retained_wire import PutValues
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, open_sites


def hold_back(monkeypatch, kind):
    """Keep the keepers from performing a kind of request until the returned event is set."""
    perform, go = RetainedValues._perform, trio.Event()

    async def delayed(values, peer, request):
        if isinstance(request, kind):
            await go.wait()
        return await perform(values, peer, request)

    monkeypatch.setattr(RetainedValues, "_perform", delayed)
    return go


async def test_a_client_that_subscribes_between_the_two_gets_it_once(autojump_clock, monkeypatch):
    async with open_sites(natives=1) as (site, program), trio.open_nursery() as nursery:
        early, go = await site.subscriber("a"), hold_back(monkeypatch, PutValues)
        await trio.sleep(5)
        nursery.start_soon(program.services().retained.publish, "a", b"x")
        assert await early.payloads() == [b"x"]
        late = await site.subscriber("a")
        assert not await late.payloads()
        go.set()
        assert await late.payloads(wait_s=10) == [b"x"]
        assert not await early.payloads()


@pytest.mark.parametrize("qos", [0, 2])
async def test_a_record_brings_its_value_among_very_many_sites(autojump_clock, monkeypatch, qos):
    monkeypatch.setattr("dep2p.node.history.retained.site_tags._TAGGED_SITES_MAX", 0)
    async with open_sites(2) as (one, other):
        early, go = await other.subscriber("a"), hold_back(monkeypatch, PutValues)
        await (await one.connect()).publish("a", b"x", qos, retain=True)
        assert await early.payloads() == [b"x"]
        late = await other.subscriber("a")
        assert await late.payloads() == [b"x"]
        go.set()
        assert await late.payloads(wait_s=60) == await early.payloads() == []


async def test_values_that_overtake_their_messages_come_at_once_and_only_once(autojump_clock, monkeypatch):
    take, delayed = RealmBroker._take, []
    monkeypatch.setattr(RealmBroker, "_take", lambda _broker, messages: delayed.extend(messages))
    async with open_sites(natives=1) as (site, program):
        watcher = await site.subscriber("a")
        await trio.sleep(5)
        for each in (b"1", b"2"):
            await program.services().retained.publish("a", each)
            assert await watcher.payloads(wait_s=0.1) == [each]
        assert len(delayed) == 2
        take(site.server.site, delayed)
        assert not await watcher.payloads(wait_s=60)


async def test_a_backlog_that_has_lost_is_followed_by_the_winner_once(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        device, watcher = await sites[0].connect(), await sites[1].subscriber("valve")
        isolate(network, sites[0], sites)
        await trio.sleep(100)
        for each in (b"1", b"2", b"3"):
            await device.publish("valve", each, 1, retain=True)
        await trio.sleep(10)
        await watcher.publish("valve", b"won", 1, retain=True)
        network.heal()
        assert await watcher.payloads(wait_s=120) == [b"won", b"1", b"2", b"3", b"won"]


@pytest.mark.long_except("2")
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


async def test_a_missed_value_of_qos_2_is_not_repeated_after_a_restart(autojump_clock):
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
        assert not await watcher.payloads(wait_s=60)
        await device.publish("status", b"busy", 2, retain=True)
        assert await watcher.payloads(wait_s=60) == [b"busy"]


@pytest.mark.parametrize("qos", [0, 1])
async def test_an_absent_subscription_of_qos_0_gets_the_last_value_or_removal_of_any_qos(autojump_clock, qos):
    async with open_sites(2) as (one, other):
        device = await one.connect()
        await device.publish("removed", b"on", qos, retain=True)
        await trio.sleep(5)
        panel = await other.subscriber("+", "panel", options=0, **PERSISTENT)
        assert await panel.payloads() == [b"on"]
        await panel.stream.aclose()
        await trio.sleep(5)
        for topic, payload in (("changed", b"on"), ("changed", b"off"), ("removed", b"")):
            await device.publish(topic, payload, qos, retain=True)
        await trio.sleep(5)
        panel = await other.connect("panel", **PERSISTENT)
        got = [(each.topic, each.payload, each.qos) for each in await panel.messages()]
        assert got == [("changed", b"off", 0), ("removed", b"", 0)]


@pytest.mark.long_except("1")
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


@pytest.mark.long_except("0")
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


@pytest.mark.parametrize("text", ["badges/1", "badges/#"])
async def test_a_value_that_only_gossip_brought_before_a_restart_is_removed(autojump_clock, monkeypatch, text):
    def store_only_removals(copy, value, *args, store=ValueCopy.store, **options):
        if not value.data:
            store(copy, value, *args, **options)

    monkeypatch.setattr(ValueCopy, "store", store_only_removals)
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        watcher, values = await sites[1].subscriber(text, "watcher", **PERSISTENT), sites[0].node.services().retained
        await trio.sleep(5)
        await values.publish("badges.1", b"valid")
        assert await watcher.payloads(wait_s=60) == [b"valid"]
        await sites[1].restart()
        watcher, newcomer = await sites[1].connect("watcher", **PERSISTENT), await sites[1].subscriber("doors/1")
        isolate(network, sites[0], sites)
        await trio.sleep(60)
        await values.publish("badges.1", b"")
        await values.publish("doors.1", b"")
        await trio.sleep(60)
        network.heal()
        assert await watcher.payloads(wait_s=60) == [b""]
        assert not await newcomer.payloads()


async def test_a_removal_that_comes_before_the_broker_starts_is_left_to_it(autojump_clock):
    async with open_sites(0, natives=1) as (node,):
        values = node.services().retained
        await values.publish("badge", b"")
        assert set(values.owed) == {"badge"}
