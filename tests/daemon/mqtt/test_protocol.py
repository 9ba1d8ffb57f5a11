"""The packets of one daemon's clients."""

import pytest
import trio

from tests.daemon.mqtt.world import RawClient, connect_packet, open_sites, packet, string


@pytest.mark.parametrize("version", [4, 5])
async def test_a_message_has_the_lower_of_its_own_qos_and_the_subscriptions(autojump_clock, version):
    async with open_sites() as (site,):
        readers = [await site.subscriber("a", options=qos, version=version) for qos in range(3)]
        writer = await site.connect(version=version)
        assert [await writer.publish("a", b"x", qos) for qos in range(3)] == [None, 0, 0]
        assert [[each.qos for each in await one.messages()] for one in readers] == [[0, 0, 0], [0, 1, 1], [0, 1, 2]]
        assert not any(each.backlog for each in site.server.clients())


async def test_filters_match_as_the_standard_says_on_every_site(autojump_clock):
    deep = "/".join("d" * 20)
    topics = ["a", "a/", "a/b", "/a", "a.b", "*", "a/>", "$x/a", deep]
    expected = {
        "#": [each for each in topics if each != "$x/a"],
        "a/#": ["a", "a/", "a/b", "a/>"],
        "+": ["a", "a.b", "*"],
        "+/a": ["/a"],
        "*": ["*"],
        "a/>": ["a/>"],
        "$x/#": ["$x/a"],
        deep[:-1] + "+": [deep],
    }
    async with open_sites(2) as sites:
        writer = await sites[0].connect()
        for text in reversed(expected):
            readers = [await site.subscriber(text) for site in sites]
            await writer.send(b"".join(writer.publish_packet(topic, b"") for topic in topics))
            for reader in readers:
                assert [each.topic for each in await reader.messages()] == expected[text], text


async def test_overlapping_subscriptions_give_one_copy_with_all_identifiers_and_no_local_omits_its_own(autojump_clock):
    async with open_sites() as (site,):
        client = await site.connect()
        await client.subscribe("a/+", 0, b"\x0b\x01")
        await client.subscribe("a/b", 1 | 4, b"\x0b\x02")
        await (await site.connect()).publish("a/b", b"", 2)
        await client.publish("a/b", b"", 2)
        got = [(each.qos, sorted(each.properties[1::2])) for each in await client.messages()]
        assert got == [(1, [1, 2]), (0, [1])]
        assert [await client.unsubscribe("a/+") for _ in range(2)] == [b"\0\0", b"\0\x11"]
        await client.publish("a/b", b"", 1)
        assert not await client.messages()


async def test_retain_handling_and_retain_as_published(autojump_clock):
    async with open_sites() as (site,):
        client = await site.connect()
        await client.publish("a", b"kept", 1, retain=True)
        for text, options, count in (("a", 0x11, 1), ("a", 0x11, 0), ("a", 1, 1), ("+", 0x21, 0), ("$share/g/a", 1, 0)):
            await client.subscribe(text, options)
            assert [each[1:4] for each in await client.messages()] == [(b"kept", 1, True)] * count
        readers = [await site.subscriber("a", options=options) for options in (0x20, 0x28)]
        await client.publish("a", b"", 1, retain=True)
        assert [(await each.messages())[0].retain for each in readers] == [False, True]
        assert not await (await site.subscriber("#")).messages()


async def test_topic_aliases_receive_maximum_and_maximum_packet_size(autojump_clock):
    async with open_sites() as (site,):
        reader = await site.subscriber("a", properties=b"\x21\0\2\x27\0\0\0\x40")
        writer = await site.connect()
        for topic, payload in (("a", b"1"), ("", bytes(100)), ("", b"2"), ("", b"3")):
            await writer.publish(topic, payload, 1, properties=b"\x23\0\1")
        first = await reader.messages(ack=False)
        assert [(each.topic, each.payload, each.properties) for each in first] == [("a", b"1", b""), ("a", b"2", b"")]
        await reader.send(packet(0x40, first[1].packet_id))
        assert await reader.payloads() == [b"3"]
        assert site.server.counts["messages_dropped_too_large"] == 1


async def test_a_bad_packet_closes_only_its_connection_with_its_reason(autojump_clock):
    a = string("a")
    cases = [
        (0x81, b"\0\0"),
        (0x81, b"\x30\xff\xff\xff\xff\x01"),
        (0x81, packet(0x36, a + b"\0\1\0")),
        (0x81, packet(0x38, a + b"\0")),
        (0x81, packet(0x32, a + b"\0\0\0")),
        (0x81, packet(0x30, string(b"\xed\xa0\x80") + b"\0")),
        (0x81, packet(0x30, string("a\0") + b"\0")),
        (0x81, packet(0x60, b"\0\1")),
        (0x81, packet(0x82, b"\0\1\0" + string("a/#/b") + b"\0")),
        (0x81, packet(0x82, b"\0\1\0" + a + b"\x40")),
        (0x81, packet(0xC0, b"\0")),
        (0x82, connect_packet()),
        (0x82, packet(0xF0)),
        (0x82, packet(0x30, string("a/+") + b"\0")),
        (0x82, packet(0x30, a + b"\2\x0b\1")),
        (0x82, packet(0x30, a + b"\4\1\0\1\0")),
        (0x82, packet(0x30, string("") + b"\3\x23\0\1")),
        (0x82, packet(0x82, b"\0\1\0")),
        (0x82, packet(0x82, b"\0\1\0" + string("$share/g/a") + b"\4")),
        (0x82, packet(0xE0, b"\0\5\x11\0\0\0\1")),
        (0x93, b"".join(packet(0x34, a + each.to_bytes(2) + b"\0") for each in range(1, 1_026))),
        (0x94, packet(0x30, a + b"\3\x23\0\0")),
        (0x95, b"\x30\xff\xff\xff\x7f"),
    ]
    async with open_sites() as (site,):
        watcher = await site.subscriber("will")
        for reason, data in cases:
            client = await site.connect(will=("will", b"gone"))
            await client.send(data)
            assert await client.end_reason() == reason, data[:40]
            assert await watcher.payloads() == [b"gone"]
        assert site.server.counts["packets_refused"] == len(cases)


async def test_a_publish_that_is_too_large_names_the_setting(autojump_clock, caplog):
    caplog.set_level("INFO", "dep2p.daemon.mqtt")
    async with open_sites() as (site,):
        client = await site.connect()
        await client.send(b"\x30\xff\xff\xff\x7f")
        assert await client.end_reason() == 0x95
        await trio.sleep(10)
        assert "raise mqtt.packet_bytes_max, and keep limits.message_bytes_max 32 KiB above it" in caplog.text


async def test_connect_is_refused_with_the_code_of_the_clients_version(autojump_clock):
    async with open_sites() as (site,):
        assert (await site.connect(version=6)).connack == b"\0\1"
        assert (await site.connect(version=4, clean=False)).connack == b"\0\2"
        assert (await site.connect("x" * 257)).reason == 0x85
        assert (await site.connect(properties=b"\x15" + string("SCRAM"))).reason == 0x8C
        for first in (packet(0xC0), b""):
            client = RawClient(site.open(), 5)
            await client.send(first)
            assert await client.read(wait_s=20) is None
            assert client.is_closed
        assigned = (await site.connect()).connack
        assert b"\x12" + string(site.server.clients()[0].client_id) in assigned


async def test_a_name_beyond_the_limit_is_refused_and_the_connection_stays(autojump_clock):
    async with open_sites() as (site,):
        client = await site.connect()
        assert await client.publish("x" * 1_025, b"", 1) == 0x90
        assert await client.subscribe("x" * 1_025) == 0x8F
        assert await client.publish("x" * 1_024, b"", 1) == 0


async def test_a_silent_client_is_closed_after_one_and_a_half_keep_alives(autojump_clock):
    async with open_sites() as (site,):
        client = await site.connect(keep_alive=10)
        for _ in range(2):
            await client.send(packet(0xC0))
            assert await client.read() == (0xD0, b"")
            await trio.sleep(14)
        assert await client.end_reason() == 0x8D
