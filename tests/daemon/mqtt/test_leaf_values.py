"""A leaf pays only for the retained values that it needs, and for each of them once."""

import random
from functools import partial
from unittest import mock

import pytest
import trio

from dep2p.base import seams
from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.listeners import mqtt_certificates
from dep2p.errors import ConfigError
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.uplink_setup import IMAGE, images_crossing

frugal_leaves = partial(hub_and_leaves, retained_topics=())


def kept(site):
    return {each.topic: each.body for each in site.node.services().retained.current(">")}


async def retain(site, topic, payload, qos=1):
    await (await site.connect()).publish(topic, payload, qos, retain=True)
    await trio.sleep(10)


async def test_a_value_is_fetched_for_its_first_subscriber(autojump_clock):
    async with frugal_leaves(1, MemoryNetwork(latency_s=0.2)) as (hub, leaf):
        for topic in ("a/1", "a/2", "b"):
            await retain(hub, topic, IMAGE)
        assert not kept(leaf)
        got = await (await leaf.subscriber("a/+")).messages(wait_s=60)
        assert [(each.topic, each.retain) for each in got] == [("a/1", True), ("a/2", True)]
        assert set(kept(leaf)) == {"a.1", "a.2"}


@pytest.mark.long_except("1-1")
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("author", [0, 1])
async def test_a_value_crosses_each_link_on_its_way_once(autojump_clock, tmp_path, qos, author):
    network = MemoryNetwork()
    async with frugal_leaves(3, network, folder=tmp_path) as sites:
        reader = await sites[2].subscriber("camera")
        await retain(sites[author], "camera", b"first")
        with images_crossing(network, 1 + author):
            await retain(sites[author], "camera", IMAGE, qos)
        assert await reader.payloads() == [b"first", IMAGE]
        assert (kept(sites[0]), kept(sites[3])) == ({"camera": IMAGE}, {})


async def test_the_values_of_an_outage_cross_once(autojump_clock):
    network = MemoryNetwork(latency_s=0.05, bytes_per_s=250_000)
    async with frugal_leaves(1, network) as (hub, leaf):
        reader = await leaf.subscriber("camera/#")
        isolate(network, leaf, [hub, leaf])
        await trio.sleep(100)
        images = [random.Random(number).randbytes(len(IMAGE)) for number in range(4)]
        for number, image in enumerate(images):
            await retain(hub, f"camera/{number}", image)
        with images_crossing(network, 4):
            network.heal()
            assert sorted(await reader.payloads(wait_s=60)) == sorted(images)


async def test_a_reader_that_is_learnt_late_gets_every_retained_message_in_order(autojump_clock, tmp_path):
    network = MemoryNetwork(latency_s=0.05)
    async with frugal_leaves(1, network, folder=tmp_path) as (hub, leaf):
        isolate(network, leaf, [hub, leaf])
        await trio.sleep(100)
        reader, device = await hub.subscriber("meter"), await leaf.connect()
        for each in (b"1", b"2", b"3"):
            await device.publish("meter", each, 1, retain=True)
            await trio.sleep(10)
        network.heal()
        assert await reader.payloads(wait_s=120) == [b"1", b"2", b"3"]


async def test_without_its_uplink_a_leaf_serves_the_configured_and_the_recent_filters(autojump_clock):
    network = MemoryNetwork()
    async with frugal_leaves(1, network, retained_topics=("configured/#",)) as (hub, leaf):
        await (await leaf.subscriber("recent")).drop()
        await trio.sleep(60)
        for topic in ("configured", "recent", "other"):
            await retain(hub, topic, topic.encode())
        isolate(network, leaf, [hub, leaf])
        await trio.sleep(100)
        reader = await leaf.subscriber("#")
        assert await reader.payloads() == [b"configured", b"recent"]
        network.heal()
        assert await reader.payloads(wait_s=120) == [b"other"]


@pytest.mark.parametrize("later", [b"new", b""])
async def test_a_filter_that_returns_gets_no_outdated_value(autojump_clock, monkeypatch, later):
    monkeypatch.setattr("dep2p.daemon.mqtt.value_scope._LINGER_S", 20)
    async with frugal_leaves(1, MemoryNetwork(latency_s=0.1)) as (hub, leaf):
        await retain(hub, "a", b"old")
        await (await leaf.subscriber("a")).drop()
        await trio.sleep(60)
        await retain(hub, "a", later)
        assert kept(leaf) == {"a": b"old"}
        assert await (await leaf.subscriber("a")).payloads(wait_s=60) == [later] * bool(later)


@pytest.mark.parametrize("wrong", ["slow leaf", "fast author"])
async def test_a_write_replaces_an_unwanted_value_whatever_the_clocks_say(autojump_clock, monkeypatch, wrong):
    async with frugal_leaves(2, MemoryNetwork()) as (hub, one, other):
        await retain(hub, "first", b"x")
        for site, payload, error_s in ((one, b"old", 3_600 * (wrong == "fast author")), (other, b"new", -3_600)):
            keepers = site.node.services().retained._keepers
            monkeypatch.setattr(keepers, "now_us", with_wrong_clock(keepers.now_us, error_s))
            await retain(site, "a", payload)
        assert kept(hub)["a"] == kept(one)["a"] == b"new"


def with_wrong_clock(read, error_s):
    def read_wrongly():
        with mock.patch("dep2p.node.history.retained.keepers.time", time=lambda: seams.time.time() + error_s):
            return read()

    return read_wrongly


async def test_a_leaf_undoes_false_wills_that_it_does_not_subscribe_to(autojump_clock):
    network = MemoryNetwork()
    async with frugal_leaves(1, network) as (hub, leaf):
        _, lamp = [await leaf.connect(will=(name, b"offline"), will_flags=0x28) for name in ("pump", "lamp")]
        await lamp.publish("lamp", b"online", 1, retain=True)
        await trio.sleep(10)
        isolate(network, leaf, [hub, leaf])
        await trio.sleep(200)
        assert kept(hub) == {"pump": b"offline", "lamp": b"offline"}
        network.heal()
        await trio.sleep(120)
        assert kept(hub) == {"lamp": b"online"}


@pytest.mark.parametrize("text", ["", "a/#/b", "$share/g/a"])
def test_a_wrong_retained_topic_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="retained_topics"):
        mqtt_certificates(MqttConfig(retained_topics=(text,)), tmp_path)


@pytest.mark.parametrize("settings", [{}, {"prefix": "site"}])
async def test_by_default_a_leaf_has_every_value_for_an_outage(autojump_clock, settings):
    async with hub_and_leaves(1, MemoryNetwork(), **settings) as (hub, leaf):
        await hub.node.publish("unread", b"1", retain=True)
        await trio.sleep(30)
        assert kept(leaf) == {"unread": b"1"}
