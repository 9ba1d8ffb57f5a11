"""Losses that users have reported of other brokers. Each test names its report."""

import pytest
import trio

from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.sites_setup import isolate
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet

ONE_AT_A_TIME = PERSISTENT | {"properties": PERSISTENT["properties"] + b"\x21\0\1\x27" + (64).to_bytes(4)}
LIVES_5_S, LASTS_10_S = b"\x02" + (5).to_bytes(4), b"\x11" + (10).to_bytes(4)


async def test_a_stored_session_collects_before_its_client_returns(autojump_clock):
    """https://github.com/eclipse-mosquitto/mosquitto/issues/769"""
    async with open_sites(2) as (site, other):
        await (await site.subscriber("a", "reader", **PERSISTENT)).drop()
        await site.restart()
        for each in (site, other):
            await (await each.connect()).publish("a", b"x", 2)
        assert await (await site.connect("reader", **PERSISTENT)).payloads(wait_s=30) == [b"x", b"x"]


async def test_reconnecting_within_exchanges_does_not_use_up_the_window(autojump_clock):
    """https://github.com/eclipse-mosquitto/mosquitto/issues/898"""
    async with open_sites() as (site,):
        writer = await site.connect()
        for number in range(25):
            reader = await site.subscriber("a", "reader", **ONE_AT_A_TIME)
            await writer.publish("a", b"%d" % number, 2)
            (message,) = await reader.messages(ack=False)
            assert message.payload == b"%d" % number
            await reader.send(packet(0x50, message.packet_id))
            await reader.drop()


async def test_expired_and_oversized_messages_stall_no_session(autojump_clock):
    """https://github.com/rmqtt/rmqtt/issues/513"""
    async with open_sites() as (site,):
        reader, writer = await site.subscriber("a", "reader", **ONE_AT_A_TIME), await site.connect()
        for body, properties in ((b"begun", LIVES_5_S), (b"old", LIVES_5_S), (bytes(99), b""), (b"last", b"")):
            await writer.publish("a", body, 2, properties=properties)
        await reader.drop()
        await site.restart()
        await trio.sleep(10)
        assert await (await site.connect("reader", **ONE_AT_A_TIME)).payloads() == [b"last"]


async def test_the_jobs_of_an_expired_session_reach_a_worker_at_another_site(autojump_clock):
    """https://github.com/emqx/emqx/issues/12257"""
    async with open_sites(2) as (site, other):
        await (await site.subscriber("$share/w/a/#", "one", properties=LASTS_10_S)).drop()
        await (await site.connect()).publish("a/b", b"job", 2)
        await (await other.subscriber("$share/w/a/#", "two", **PERSISTENT)).drop()
        await trio.sleep(30)
        assert await (await other.connect("two", **PERSISTENT)).payloads(wait_s=30) == [b"job"]


async def test_a_will_whose_delay_outlasts_its_session_comes_also_after_a_crash(autojump_clock):
    """https://github.com/eclipse-mosquitto/mosquitto/issues/1401"""
    async with open_sites(2) as (site, other):
        watcher = await other.subscriber("gone")
        will = {"will": ("gone", b"x"), "will_flags": 8, "will_properties": b"\x18" + (3_600).to_bytes(4)}
        await (await site.connect("device", properties=LASTS_10_S, **will)).drop()
        await site.restart()
        assert await watcher.payloads(wait_s=60) == [b"x"]


@pytest.mark.parametrize("session", [{}, PERSISTENT])
@pytest.mark.parametrize("version", [4, 5])
async def test_repetitions_that_come_in_one_read_are_published_once(autojump_clock, version, session):
    """https://github.com/eclipse-mosquitto/mosquitto/issues/3602"""
    async with open_sites(2) as sites:
        readers = [await each.subscriber("a") for each in sites]
        writer = await sites[0].connect("writer", version=version, **session)
        firsts = [writer.publish_packet("a", b"%d" % each, 2, packet_id=each) for each in (1, 2)]
        repetitions = [bytes([each[0] | 8]) + each[1:] for each in firsts]
        await writer.send(b"".join(firsts + 2 * repetitions))
        assert [await writer.read(5) for _ in range(6)] == 3 * [(0x50, b"\0\1"), (0x50, b"\0\2")]
        for reader in readers:
            assert await reader.payloads(wait_s=5) == [b"1", b"2"]


async def test_the_jobs_of_a_wildcard_move_with_their_topics(autojump_clock):
    """https://github.com/emqx/emqx/pull/9094"""
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (here, lost, other):
        await lost.subscriber("$share/g/a/#", properties=b"\x21\0\2")
        writer, topics = await here.connect(), ["a", "a/b", "a/b/c", "a/d.e"]
        for topic in topics:
            await writer.publish(topic, topic.encode(), 1)
        await here.node.publish_reliably("a.native", b"a/native")
        await trio.sleep(1)
        isolate(network, lost, [here, other])
        moved = await (await other.subscriber("$share/g/a/#")).messages(wait_s=60)
        assert sorted(each.topic for each in moved) == [*topics, "a/native"]


async def test_a_removal_reaches_a_leaf_that_is_never_online_with_its_author(autojump_clock, tmp_path):
    """https://github.com/eclipse-mosquitto/mosquitto/issues/1040"""
    network = MemoryNetwork()
    async with hub_and_leaves(2, network, folder=tmp_path) as (hub, here, there):
        device, watcher = await here.connect(), await there.subscriber("badge")
        await device.publish("badge", b"valid", 1, retain=True)
        assert await watcher.payloads(wait_s=10) == [b"valid"]
        isolate(network, there, [hub, here])
        await device.publish("badge", b"", 1, retain=True)
        await trio.sleep(100)
        network.heal()
        isolate(network, here, [hub, there])
        assert await watcher.payloads(wait_s=120) == [b""]
        assert await (await there.subscriber("badge")).payloads(wait_s=5) == []
