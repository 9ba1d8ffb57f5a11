"""Persistent sessions and wills, also across crashes."""

from unittest import mock

import pytest
import trio

from dep2p.storage.sqlite.store import SqliteStore
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet, string


@pytest.mark.parametrize("version", [4, 5])
async def test_a_restart_resends_what_is_unacknowledged_with_the_same_ids(autojump_clock, tmp_path, version):
    async with open_sites() as (site,):
        await site.crash()
        site.store = SqliteStore(tmp_path / "mqtt.sqlite", sync="never", reserve_bytes=0)
        await site.start()
        reader, writer = await site.subscriber("a", "r", version=version, **PERSISTENT), await site.connect()
        for number, qos in enumerate((2, 1, 1, 2)):
            await writer.publish("a", b"%d" % number, qos)
        sent = await reader.messages(ack=False)
        await reader.send(packet(0x50, sent[0].packet_id) + packet(0x40, sent[1].packet_id))
        await reader.drop()
        await site.restart()
        await (await site.connect()).publish("a", b"new", 1)
        reader = await site.connect("r", version=version, **PERSISTENT)
        assert reader.has_session
        assert await reader.read() == (0x62, sent[0].packet_id)
        *again, new = await reader.messages()
        assert again == [each._replace(dup=True) for each in sent[2:]]
        assert (new.payload, new.dup) == (b"new", False)
        assert not (await site.connect("r")).has_session
        assert await reader.end_reason() == (0x8E if version == 5 else None)
        await site.restart()
        assert not site.server.clients()


async def test_nothing_is_acknowledged_while_the_disk_fails(autojump_clock):
    async with open_sites() as (site,):
        await (await site.subscriber("a", "r", **PERSISTENT)).drop()
        writer = await site.connect()
        site.store.is_failing = True
        await writer.send(writer.publish_packet("a", b"x", 1))
        assert await writer.read(wait_s=10) is None
        assert site.server.counts["commits_failed"]
        site.store.is_failing = False
        assert await writer.read(wait_s=10) == (0x40, b"\0\1")
        await site.restart()
        assert await (await site.connect("r", **PERSISTENT)).payloads() == [b"x"]


async def test_packet_ids_wrap_around(autojump_clock):
    async with open_sites() as (site,):
        reader = await site.subscriber("a", "r")
        backlog = site.server.site.broker.sessions["r"].backlog
        backlog.floor = backlog.last = 65_534
        for _ in range(2):
            await reader.publish("a", b"", 1)
        assert [each.packet_id for each in await reader.messages()] == [b"\xff\xff", b"\0\1"]
        assert not backlog.entries


async def test_messages_and_sessions_expire(autojump_clock):
    async with open_sites(session_expiry_max_s=30) as (site,):
        reader, writer = await site.subscriber("a", "r", **PERSISTENT), await site.connect()
        assert b"\x11\0\0\0\x1e" in reader.connack
        await reader.drop()
        for seconds in (5, 100):
            await writer.publish("a", b"", 1, properties=b"\2" + seconds.to_bytes(4))
        await trio.sleep(10.5)
        reader = await site.connect("r", **PERSISTENT)
        assert [each.properties for each in await reader.messages()] == [b"\2" + (90).to_bytes(4)]
        await reader.drop()
        await trio.sleep(31)
        assert not (await site.connect("r", **PERSISTENT)).has_session


async def test_a_will_follows_every_end_but_a_normal_disconnect_and_also_a_crash(autojump_clock):
    async with open_sites() as (site,):
        watcher = await site.subscriber("w", "watcher", **PERSISTENT)
        for name, last in ((b"normal", packet(0xE0)), (b"asked", packet(0xE0, b"\4")), (b"lost", b"")):
            client = await site.connect(will=("w", name))
            await client.send(last)
            await client.drop()
        await site.connect("twice", will=("w", b"taken over"))
        await site.connect("twice", will=("w", b"crashed"), will_flags=0x08)
        assert await watcher.payloads() == [b"asked", b"lost", b"taken over"]
        await site.restart()
        await site.restart()
        assert await (await site.connect("watcher", **PERSISTENT)).payloads() == [b"crashed"]


async def test_a_delayed_will_is_cancelled_by_a_return_and_brought_forward_by_the_sessions_end(autojump_clock):
    will = {"will": ("w", b"gone"), "will_properties": b"\x18\0\0\0\x0a"}
    async with open_sites() as (site,):
        watcher = await site.subscriber("w")
        for _ in range(2):
            await (await site.connect("device", **will, **PERSISTENT)).drop()
            assert not await watcher.payloads(wait_s=8)
        assert await watcher.payloads(wait_s=3) == [b"gone"]
        await (await site.connect("device", **will)).drop()
        assert await watcher.payloads() == [b"gone"]


async def test_a_session_outlives_the_first_setting_of_the_clock(autojump_clock):
    async with open_sites() as (site,):
        reader = await site.subscriber("a", "r", **PERSISTENT)
        with mock.patch.object(site.server.site, "clock", trio.current_time):
            await reader.drop()
        await trio.sleep(5)
        assert (await site.connect("r", **PERSISTENT)).has_session


async def test_a_message_at_every_limit_is_retained_and_reaches_another_site(autojump_clock):
    properties = b"\2\xff\xff\xff\xff\x09" + string(bytes(14_000))
    topic, payload = "t" * 1_024, bytes(1_000_000)
    async with open_sites(2) as (one, other):
        reader, writer = await other.subscriber("#"), await one.connect("c" * 256)
        assert await writer.publish(topic, payload, 1, retain=True, properties=properties) == 0
        assert await reader.payloads(wait_s=10) == [payload]
        assert await (await other.subscriber(topic)).payloads() == [payload]


async def test_pubacks_in_order_are_stored_without_a_commit_each(autojump_clock):
    async with open_sites() as (site,):
        reader, writer = await site.subscriber("a", "r", **PERSISTENT), await site.connect()
        for number in range(10):
            await writer.publish("a", b"%d" % number, 1)
        sent = await reader.messages(ack=False)
        before = site.store.statistics().commits
        for each in sent[:-1]:
            await reader.send(packet(0x40, each.packet_id))
            await trio.sleep(0.01)
        await trio.sleep(1)
        assert site.store.statistics().commits - before <= 2
        await site.restart()
        assert await (await site.connect("r", **PERSISTENT)).payloads() == [b"9"]


@pytest.mark.long_except("False")
@pytest.mark.parametrize("has_restarted", [False, True])
async def test_an_absent_clients_backlog_is_read_from_disk_in_pages(autojump_clock, has_restarted):
    payloads = [b"%d" % each + bytes(900 if each % 3 else 20_000) for each in range(300)]
    async with open_sites() as (site,):
        for name in "abc":
            await (await site.subscriber("a", name, **PERSISTENT)).drop()
        free_bytes, writer = site.server.site.broker.space.free_bytes, await site.connect()
        for each in payloads:
            await writer.publish("a", each, 1)
        if has_restarted:
            await site.restart()
        broker = site.server.site.broker
        backlog = broker.sessions["a"].backlog
        assert not backlog.entries
        assert not any(each.data for each in backlog.shared.values())
        assert site.server.status().backlog == 900
        slow = await site.connect("a", clean=False, properties=PERSISTENT["properties"] + b"\x21\0\1")
        assert await slow.payloads(ack=False) == payloads[:1]
        assert len(backlog.entries) < 50
        await site.subscriber("a", "c")
        for name in "ab":
            assert await (await site.connect(name, **PERSISTENT)).payloads() == payloads
        assert broker.space.free_bytes == free_bytes


async def test_a_stored_qos_2_id_hides_no_other_message(autojump_clock):
    async with open_sites() as (site,):
        await site.subscriber("a", "r", **PERSISTENT)
        for payload in (b"in the snapshot", b"new", b"new"):
            await site.restart()
            writer = await site.connect("w", **PERSISTENT)
            await writer.send(writer.publish_packet("a", payload, 2))
            assert await writer.read(5)
        assert await (await site.connect("r", **PERSISTENT)).payloads() == [b"in the snapshot", b"new"]
        assert site.server.counts["publishes_refused"] == 1
