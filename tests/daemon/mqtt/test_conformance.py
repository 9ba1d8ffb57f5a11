"""The statements of docs/spec/mqtt-conformance.md that no other file checks, and that page itself."""

import re
from pathlib import Path
from string import ascii_letters, digits

import pytest
import trio
import wsproto
from wsproto.events import BytesMessage, Request, TextMessage

from tests.daemon.mqtt.world import PERSISTENT, RawClient, connect_packet, open_sites, packet, string

both_versions = pytest.mark.parametrize("version", [4, 5])
_PAGE = Path(__file__).parents[3] / "docs/spec/mqtt-conformance.md"
_BAD_STRINGS = [string(each) for each in (b"\xff", b"\xed\xa0\x80", b"\xc0\xaf", b"a\0")]
_A = string("a")
_PING, _PONG = packet(0xC0), (0xD0, b"")
_LAST_OF_V3 = """1.5.3-3 2.2.2-2 2.3.1-7 3.1.0-2 3.1.2-24 3.1.3-11 3.1.4-5 3.2.0-1 3.2.2-6 3.3.1-12 3.3.2-3 3.3.4-1
3.3.5-2 3.6.1-1 3.8.1-1 3.8.3-4 3.8.4-6 3.9.3-2 3.10.1-1 3.10.3-2 3.10.4-6 3.12.4-1 3.14.1-1 3.14.4-3 4.1.0-2 4.3.1-1
4.3.2-2 4.3.3-2 4.4.0-1 4.5.0-2 4.6.0-6 4.7.1-3 4.7.2-1 4.7.3-4 4.8.0-2 6.0.0-4 7.0.0-2 7.1.1-1 7.1.2-1"""
_LAST_OF_V5 = """1.5.4-3 1.5.5-1 1.5.7-1 2.1.3-1 2.2.1-6 2.2.2-1 3.1.0-2 3.1.2-30 3.1.3-12 3.1.4-6 3.2.0-2 3.2.2-22
3.3.1-13 3.3.2-20 3.3.4-10 3.4.2-3 3.5.2-3 3.6.1-1 3.6.2-3 3.7.2-3 3.8.1-1 3.8.3-5 3.8.4-8 3.9.2-2 3.9.3-2 3.10.1-1
3.10.3-2 3.10.4-6 3.11.2-2 3.11.3-2 3.12.4-1 3.14.0-1 3.14.1-1 3.14.2-4 3.14.4-3 3.15.1-1 3.15.2-3 4.1.0-2 4.2.0-1
4.3.1-1 4.3.2-5 4.3.3-13 4.4.0-2 4.5.0-2 4.6.0-6 4.7.0-1 4.7.1-2 4.7.2-1 4.7.3-4 4.8.2-6 4.9.0-3 4.12.0-7 4.12.1-2
4.13.1-1 4.13.2-1 6.0.0-4"""


def statements(text):
    found = re.findall(r"(\d+\.\d+\.\d+)-(\d+)(?: to (\d+))?", text)
    return {f"{part}-{each}" for part, low, high in found for each in range(int(low), int(high or low) + 1)}


@pytest.mark.parametrize(("column", "last", "count"), [(2, _LAST_OF_V3, 141), (3, _LAST_OF_V5, 251)], ids=["4", "5"])
def test_the_page_lists_every_statement(column, last, count):
    numbered = statements(last.replace("-", "-1 to ")) - {"2.2.1-1"}  # MQTT 5 skips this number
    cells = [line.split("|")[column] for line in _PAGE.read_text().splitlines() if line.startswith("|")]
    assert len(numbered) == count
    assert statements(" ".join(cells)) == numbered


def test_the_page_cites_tests_that_exist():
    source = "".join(each.read_text() for each in Path(__file__).parent.glob("test_*.py"))
    cited = re.findall(r"`(test_\w+)`", _PAGE.read_text())
    assert cited
    assert not [each for each in cited if source.count(f"def {each}") != 1]


@pytest.fixture
async def site():
    async with open_sites() as (opened,):
        yield opened


def no_properties(version):
    return b"\0" * (version == 5)


async def exchange(client, data=b""):
    """Send bytes, and return all packets that follow."""
    await client.send(data)
    found = []
    while got := await client.read():
        found.append(got)
    return found


@both_versions
async def test_a_malformed_connect_is_not_accepted(autojump_clock, site, version):
    none = no_properties(version)

    def connect(flags, tail, name="MQTT"):
        return packet(0x10, string(name) + bytes([version, flags | 2]) + b"\0\0" + none + tail)

    will = _A + none + _A + _A
    cases = [connect(flags, _A) for flags in (0x01, 0x04, 0x08, 0x10, 0x20, 0x80)]
    cases += [connect(0, b""), connect(0, _A, "MQTX"), connect(0, _A * 2), connect(0, will), connect(0x1C, will)]
    cases += [connect(0x80, _A * 3), connect(0xC0, _A * 2), connect(4, _A + none + string("#") + _A)]
    cases += [_PING, b"\x11" + connect(0, _A)[1:], *[connect(0x40, _A * 2)] * (version == 4)]
    for bad in _BAD_STRINGS:
        cases += [connect(0, bad), connect(0x80, _A + bad), connect(4, _A + none + bad + _A)]
    for data in cases:
        client = RawClient(site.open(), version)
        answers = [(first, *body[:2]) for first, body in await exchange(client, data)]
        assert client.is_closed, data
        assert not answers or (version == 5 and answers in ([(0x20, 0, 0x81)], [(0x20, 0, 0x82)])), data
    ((first, body),) = await exchange(RawClient(site.open(), version), connect(0xC4, will + _A + string(b"\xff\0")))
    assert (first, body[:2]) == (0x20, b"\0\0")


async def test_a_refused_connect_gets_one_connack_and_nothing_after_it_is_processed(autojump_clock, site):
    watcher = await site.subscriber("#", "known", **PERSISTENT)
    for version, client_id, options, code in (
        (6, "known", {}, 1),
        (4, "", {}, 2),
        (4, "x" * 300, {}, 2),
        (4, "known", {"password": "wrong"}, 4),
        (5, "x" * 300, {}, 0x85),
        (5, "known", {"password": "wrong"}, 0x86),
        (5, "known", {"properties": b"\x15" + _A}, 0x8C),
    ):
        client = RawClient(site.open(needs_token="password" in options), version)
        data = connect_packet(client_id, version=version, clean=False, will=("w", b"x"), **options)
        ((first, body),) = await exchange(client, data + client.publish_packet("a", b"x", 1))
        assert (first, *body[:2], client.is_closed) == (0x20, 0, code, True)
    assert await exchange(watcher, _PING) == [_PONG]


@both_versions
async def test_a_violation_ends_the_connection(autojump_clock, site, version):
    none = no_properties(version)
    head = b"\0\1" + none
    valid = {0x82: head + _A + b"\0", 0xA2: head + _A, 0xC0: b"", 0xE0: b"", 0xF0: b""}
    valid |= dict.fromkeys((0x40, 0x50, 0x62, 0x70), b"\0\1")
    malformed = [packet(first ^ bit, body) for first, body in valid.items() for bit in (1, 2, 4, 8)]
    malformed += [packet(first, b"\0\0" + valid[first][2:]) for first in (0x82, 0xA2)]
    malformed += [packet(0x32, _A + b"\0\0" + none), packet(0x36, _A + head), packet(0x38, _A + none), packet(0x30)]
    malformed += [packet(0x82, head + _A + bytes([bits])) for bits in (0x40, 0x80, *[4, 8, 16, 32] * (version == 4))]
    filters = ("", "a#", "#/a", "a+", "a/+b", "$share//a", "$share/+/a", "$share/#/a", "$share/g", "$share/g/")
    malformed += [packet(0x82, head + each + b"\0") for each in (*map(string, filters), *_BAD_STRINGS)]
    for bad in _BAD_STRINGS:
        malformed += [packet(0x30, bad + none), packet(0xA2, head + bad)]
    forbidden = [packet(0x30, string(each) + none) for each in ("", "+", "a/#")]
    forbidden += [
        packet(0x82, head),
        packet(0xA2, head),
        packet(0x82, head + _A + b"\3"),
        connect_packet(version=version),
    ]
    if version == 5:
        writer = await site.connect()
        for bad in _BAD_STRINGS:
            texts = (b"\3" + bad, b"\x08" + bad, b"\x26" + bad + _A, b"\x26" + _A + bad)
            malformed += [writer.publish_packet("a", b"", properties=each) for each in texts]
        malformed += [b"\xc0\x80\0", packet(0x30, _A)]
        forbidden += [writer.publish_packet("a", b"", properties=b"\x08" + string("a/#"))]
    for reason, cases in ((0x81, malformed), (0x82, forbidden)):
        for data in cases:
            client = await site.connect(version=version)
            answers = [(first, body[0]) for first, body in await exchange(client, data + _PING)]
            assert (answers, client.is_closed) == ([(0xE0, reason)] * (version == 5), True), data


@both_versions
async def test_client_ids_are_accepted_or_assigned_and_connack_comes_first(autojump_clock, site, version):
    alphabet = digits + ascii_letters
    names = ["a", "A", alphabet[:23], alphabet[23:46], alphabet[46:], "", ""]
    for name in names:
        client = RawClient(site.open(), version)
        (first, body), pong = await exchange(client, connect_packet(name, version=version) + _PING)
        assert (first, body[:2], pong) == (0x20, b"\0\0", _PONG)
    assert len({each.client_id for each in site.server.clients()}) == len(names)


@both_versions
async def test_a_session_lasts_as_its_connect_asks(autojump_clock, site, version):
    writer, reader = await site.connect(), await site.subscriber("a", "r", version=version, **PERSISTENT)
    assert not reader.has_session
    await reader.drop()
    for qos in (1, 2):
        await writer.publish("a", b"%d" % qos, qos)
    assert not await (await site.connect("other", version=version, **PERSISTENT)).payloads()
    reader = await site.connect("r", version=version, **PERSISTENT)
    assert (reader.has_session, await reader.payloads(ack=False)) == (1, [b"1", b"2"])
    for options in ({}, PERSISTENT):
        before, reader = reader, await site.connect("r", version=version, **options)
        assert await before.end_reason() == (0x8E if version == 5 else None)
        await writer.publish("a", b"x", 1)
        assert (reader.has_session, await reader.payloads()) == (0, [])
        await reader.subscribe("a")


@both_versions
async def test_a_connected_session_never_expires_and_nothing_is_resent_to_it(autojump_clock, version):
    async with open_sites(session_expiry_max_s=5) as (site,):
        await (await site.subscriber("a", "r", version=version, **PERSISTENT)).drop()
        client = await site.connect("r", version=version, **PERSISTENT)
        for payload in (b"1", b"2"):
            await client.publish("a", payload, 1)
            assert await client.payloads(ack=False, wait_s=60) == [payload]


@both_versions
async def test_a_will_keeps_its_qos_retain_flag_and_properties(autojump_clock, site, version):
    user = b"".join(b"\x26" + string(each) + _A for each in "zaz") * (version == 5)
    watcher = await site.subscriber("#")
    await (await site.connect(version=version)).drop()
    await exchange(await site.connect(version=version, will=("withdrawn", b"x")), packet(0xE0))
    for qos in range(3):
        will = {"will": (f"w{qos}", b"x"), "will_flags": qos << 3 | (qos == 1) << 5, "will_properties": user}
        await site.connect(version=version, keep_alive=2 + qos, **will)
    assert not await watcher.messages(wait_s=2.9)
    got = [(each.topic, each.qos, each.properties) for each in await watcher.messages(wait_s=1.6)]
    assert got == [(f"w{qos}", qos, user) for qos in range(3)]
    assert [each.topic for each in await (await site.subscriber("#")).messages()] == ["w1"]


@both_versions
async def test_only_a_retained_publish_changes_the_retained_message(autojump_clock, site, version):
    live = await site.subscriber("a", version=version)
    for payload, qos, retain, kept in (
        (b"0", 1, False, []),
        (b"1", 2, True, [(b"1", 2, True)]),
        (b"2", 1, False, [(b"1", 2, True)]),
        (b"", 1, False, [(b"1", 2, True)]),
        (b"3", 0, True, [(b"3", 0, True)]),
        (b"", 0, True, []),
    ):
        writer = await site.connect(version=version)
        await writer.publish("a", payload, qos, retain=retain)
        await writer.drop()
        assert [each[1:4] for each in await live.messages()] == [(payload, qos, False)]
        assert [each[1:4] for each in await (await site.subscriber("+", version=version)).messages()] == kept


@both_versions
async def test_a_packet_id_marks_a_duplicate_only_until_pubrel(autojump_clock, site, version):
    reader, writer = await site.subscriber("a", version=version), await site.connect(version=version)
    body = _A + b"\x12\x34" + no_properties(version)
    assert not await exchange(writer, writer.publish_packet("a", b"0"))
    assert await exchange(reader) == [(0x30, _A + no_properties(version) + b"0")]
    for data, answer in (
        (packet(0x32, body + b"1"), 0x40),
        (packet(0x3A, body + b"2"), 0x40),
        (packet(0x34, body + b"3"), 0x50),
        (packet(0x3C, body + b"3"), 0x50),
        (packet(0x62, b"\x12\x34"), 0x70),
        (packet(0x3C, body + b"4"), 0x50),
    ):
        assert await exchange(writer, data) == [(answer, b"\x12\x34")]
    got = await reader.messages(ack=False)
    assert [(int(each.payload), each.qos, each.dup) for each in got] == [(1, 1, 0), (2, 1, 0), (3, 2, 0), (4, 2, 0)]
    assert len({each.packet_id for each in got} - {b"\0\0"}) == 4


@both_versions
async def test_messages_and_acknowledgements_keep_their_order(autojump_clock, site, version):
    reader, writer = await site.subscriber("a", version=version), await site.connect(version=version)
    ids = [b"\0\x09", b"\0\2", b"\1\0", b"\0\5"]
    for qos, answer in ((0, None), (1, 0x40), (2, 0x50)):
        data = b"".join(writer.publish_packet("a", each, qos, packet_id=int.from_bytes(each)) for each in ids)
        assert await exchange(writer, data) == [(answer, each) for each in ids if qos]
        got = await reader.messages(ack=False)
        assert [each.payload for each in got] == ids
    receipts = b"".join(packet(0x50, each.packet_id) for each in got)
    assert await exchange(reader, receipts) == [(0x62, each.packet_id) for each in got]


@both_versions
async def test_each_filter_of_a_packet_is_answered_in_order(autojump_clock, site, version):
    client, head = await site.connect(version=version), b"\x12\x34" + no_properties(version)
    filters = _A + b"\2" + string("x" * 2_000) + b"\0" + string("b") + b"\0" + string("c") + b"\1"
    codes = bytes([2, 0x8F if version == 5 else 0x80, 0, 1])
    assert await exchange(client, packet(0x82, head + filters)) == [(0x90, head + codes)]
    for names, codes, left in (("+A", b"\x11\x11", "abc"), ("ac#", b"\0\0\x11", "b")):
        answers = await exchange(client, packet(0xA2, head + b"".join(map(string, names))))
        assert answers == [(0xB0, head + codes * (version == 5))]
        await client.send(b"".join(client.publish_packet(each, b"") for each in "abc"))
        assert [each.topic for each in await client.messages()] == list(left)


@both_versions
async def test_replacing_or_ending_a_subscription_loses_no_message(autojump_clock, site, version):
    client = await site.subscriber("a", version=version)
    await client.publish("a", b"1", 2, retain=True)
    await client.subscribe("a", 1)
    await client.publish("a", b"2", 2)
    await client.unsubscribe("a")
    got = await client.messages(ack=False)
    assert [each[1:4] for each in got] == [(b"1", 2, False), (b"1", 1, True), (b"2", 1, False)]
    assert await exchange(client, packet(0x50, got[0].packet_id)) == [(0x62, got[0].packet_id)]


@both_versions
async def test_topics_are_not_normalized(autojump_clock, site, version):
    topics = ["a", "A", "\ufeffa", "a ", "a/", "\xe9", "e\u0301", "*", "%2A", "%2B"]
    readers = [await site.subscriber(each, version=version) for each in topics]
    await readers[0].send(b"".join(readers[0].publish_packet(each, b"") for each in topics))
    assert [[each.topic for each in await one.messages()] for one in readers] == [[each] for each in topics]


async def test_aliases_go_up_to_the_announced_maximum_and_end_with_their_connection(autojump_clock, site):
    reader, writer = await site.subscriber("+", properties=b"\x22\0\1"), await site.connect("w", **PERSISTENT)
    assert b"\x22\0\x40" in writer.connack
    aliases = {str(each): b"\x23" + each.to_bytes(2) for each in range(1, 65)}
    for uses in (aliases.items(), [("", each) for each in aliases.values()]):
        await writer.send(b"".join(writer.publish_packet(topic, b"", properties=each) for topic, each in uses))
        assert [(each.topic, each.properties) for each in await reader.messages()] == [(each, b"") for each in aliases]
    for topic, alias, reason in (("", 1, 0x82), ("a", 65, 0x94), ("a", 0, 0x94)):
        writer = await site.connect("w", **PERSISTENT)
        await writer.publish(topic, b"", properties=b"\x23" + alias.to_bytes(2))
        assert await writer.end_reason() == reason


async def test_refusals_fit_a_small_maximum_packet_size_and_free_their_packet_id(autojump_clock, site):
    small = b"\x27\0\0\0\x14\x17\0"
    assert (await site.connect("x" * 300, properties=small)).connack == b"\0\x85\0"
    client, reader = await site.connect("c", properties=small), await site.subscriber("a")
    for data, answer in (
        (client.publish_packet("x" * 2_000, b"", 1), (0x40, b"\0\1\x90")),
        (packet(0x50, b"\0\1"), (0x62, b"\0\1\x92")),
        (packet(0x62, b"\0\1"), (0x70, b"\0\1\x92")),
        (client.publish_packet("x" * 2_000, b"", 2), (0x50, b"\0\1\x90")),
        (client.publish_packet("a", b"new", 2), (0x50, b"\0\1")),
        (packet(0x82, b"\0\1\0" + string("x" * 2_000) + b"\0"), (0x90, b"\0\1\0\x8f")),
        (packet(0xA2, b"\0\1\0" + _A), (0xB0, b"\0\1\0\x11")),
        (packet(0xF0), (0xE0, b"\x82\0")),
    ):
        assert await exchange(client, data) == [answer]
    assert await reader.payloads() == [b"new"]


async def test_a_full_window_delays_only_publishes(autojump_clock, site):
    client = await site.subscriber("a", properties=b"\x21\0\1")
    assert [await client.publish("a", each, 2) for each in (b"1", b"2")] == [0, 0]
    (first,) = await client.messages(ack=False)
    assert await client.subscribe("b") == 2
    assert await exchange(client, packet(0x50, first.packet_id) + _PING) == [(0x62, first.packet_id), _PONG]
    await client.send(packet(0x70, first.packet_id))
    assert await client.payloads() == [b"2"]


async def test_a_full_window_delays_no_pubrel_after_a_reconnection(autojump_clock, site):
    client = await site.subscriber("a", "r", **PERSISTENT)
    assert [await client.publish("a", each, 2) for each in (b"1", b"2", b"3")] == [0] * 3
    ids = [each.packet_id for each in await client.messages(ack=False)][:2]
    releases = await exchange(client, b"".join(packet(0x50, each) for each in ids))
    client = await site.connect("r", clean=False, properties=PERSISTENT["properties"] + b"\x21\0\1")
    assert await exchange(client, _PING) == [*releases, _PONG]
    assert not await exchange(client, packet(0x70, ids[0]))
    await client.send(packet(0x70, ids[1]))
    assert await client.payloads() == [b"3"]


async def test_a_qos_2_exchange_ends_with_a_release_once_its_message_has_expired(autojump_clock, site):
    reader, writer = await site.subscriber("a", "r", **PERSISTENT), await site.connect()
    await exchange(writer, writer.publish_packet("a", b"x", 2, properties=b"\2\0\0\0\2"))
    await reader.drop()
    await trio.sleep(5)
    assert await exchange(writer, packet(0x62, b"\0\1")) == [(0x70, b"\0\1")]
    assert await exchange(await site.connect("r", **PERSISTENT), b"") == [(0x62, b"\0\1")]


@pytest.mark.parametrize(("qos", "refusal"), [(1, 0x40), (2, 0x50), (2, None)])
async def test_a_shared_message_stays_with_a_client_that_refused_it_or_began_qos_2(autojump_clock, site, qos, refusal):
    chosen = await site.subscriber("$share/g/a", "r", options=qos, **PERSISTENT)
    await chosen.publish("a", b"x", 2)
    (got,) = await chosen.messages(ack=False)
    assert got.qos == qos
    other = await site.subscriber("$share/g/a")
    if refusal:
        assert not await exchange(chosen, packet(refusal, got.packet_id + b"\x80"))
    await chosen.drop()
    assert await (await site.connect("r", **PERSISTENT)).payloads(ack=False) == ([] if refusal else [b"x"])
    await site.connect("r")
    assert not await other.payloads()


async def test_websocket_frames_may_hold_several_packets_but_no_text(autojump_clock, site):
    stream, framing = site.open("websocket"), wsproto.WSConnection(wsproto.ConnectionType.CLIENT)

    async def answers(event):
        await stream.send_all(framing.send(event))
        await trio.sleep(1)
        framing.receive_data(bytes(await stream.receive_some()) or None)
        return list(framing.events())

    assert (await answers(Request("localhost", "/", subprotocols=["other", "mqtt"])))[0].subprotocol == "mqtt"
    frames = await answers(BytesMessage(connect_packet(version=4) + _PING))
    assert b"".join(each.data for each in frames) == b"\x20\2\0\0\xd0\0"
    (last,) = await answers(TextMessage(packet(0x32, _A + b"\0\1").decode()))
    assert isinstance(last, wsproto.events.CloseConnection)
    assert not site.server.clients()
