"""The bridge's settings, and what it does with another broker's refusals."""

from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest
import trio
import trio.testing

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.bridge_settings import bridges_of
from dep2p.errors import ConfigError, SealedContentError
from tests.daemon.mqtt.world import RawClient, open_sites, packet

CONNACK = packet(0x20, b"\0\0\3\x13\0\5")
SUBACK = packet(0x90, b"\0\1\0\1")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"bridge": "mqtts://127.0.0.1"}, "HOST:PORT"),
        ({"bridge_out": ()}, "no topics"),
        ({"bridge_in": ("a#",)}, "wildcard"),
        ({"bridge_prefix": "farm"}, "end with /"),
        ({"bridge_password_file": "/nonexistent"}, "nonexistent"),
    ],
)
def test_wrong_settings_are_refused_with_their_cause(settings, cause):
    with pytest.raises(ConfigError, match=cause):
        bridges_of(MqttConfig(**{"bridge": "127.0.0.1:1", "bridge_out": ("a/#",)} | settings))


async def test_messages_wait_for_suback_and_refusals_are_reported(autojump_clock, bridged):
    site, cloud = bridged
    for byte in CONNACK:
        await cloud.send(bytes([byte]))
        await trio.sleep(0.01)
    await (await site.connect()).publish("out", b"x", 1)
    assert not await cloud.messages()
    await cloud.send(packet(0x90, b"\0\1\0\x87"))
    assert await cloud.payloads(ack=False) == [b"x"]
    await cloud.send(packet(0x40, b"\0\1\x87"))
    assert await cloud.read(12, wait_s=3)  # the other broker's keep-alive
    assert site.server.counts["bridge_packets_refused"] == 2


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (packet(0x20, b"\0\1"), "UNSUPPORTED_VERSION"),
        (packet(0x20, b"\0\0\2\x24\0"), "only QoS 0"),
        (b"HTTP/1.1 400" * 9, "not MQTT"),
        (CONNACK + packet(0x40, b"\0\1\x97"), "messages wait"),
        (CONNACK + b"\x90\xff\xff\x7f", "packet_bytes_max"),
    ],
)
async def test_the_connection_ends_with_its_cause(autojump_clock, bridged, caplog, data, cause):
    await bridged[1].send(data)
    await bridged[1].end_reason()
    await trio.sleep(0.1)
    assert cause in caplog.text


async def test_a_message_that_cannot_be_sealed_yet_stays_with_the_other_broker(autojump_clock, bridged):
    site, cloud = bridged
    await cloud.send(CONNACK + SUBACK)
    async with site.node.subscribe("in"):
        await trio.sleep(1)
        with patch.object(site.server.site.publisher, "_send", side_effect=SealedContentError("no key")):
            assert await cloud.publish("in", b"x", 2) is None
    assert cloud.is_closed


@pytest.fixture
async def bridged(monkeypatch):
    """Yield a site, and the other broker's end of the bridge's first connection."""
    ends = []

    async def dial(_host, _port):
        ours, theirs = trio.testing.memory_stream_pair()
        ends.append(RawClient(theirs, 5))
        return ours

    monkeypatch.setattr(trio, "open_tcp_stream", dial)
    async with open_sites(bridge="127.0.0.1:1", bridge_tls=False, bridge_in=("in",), bridge_out=("out",)) as (site,):
        yield site, ends[0]


@pytest.mark.parametrize("handshake", [CONNACK, CONNACK + SUBACK], ids=["before SUBACK", "after it"])
async def test_a_photo_comes_in_over_a_thin_link(autojump_clock, bridged, handshake):
    site, cloud = bridged
    reader, data = await site.subscriber("in"), cloud.publish_packet("in", bytes(400_000), 1)
    await cloud.send(handshake)
    for start in range(0, len(data), 8_000):
        await trio.sleep(1)
        await cloud.send(data[start : start + 8_000])
    assert [len(each) for each in await reader.payloads()] == [400_000]


async def test_silence_ends_a_connection_only_when_a_photo_has_had_time_to_go_out(autojump_clock, bridged):
    site, cloud = bridged
    await cloud.send(CONNACK + SUBACK)
    await (await site.connect()).publish("out", bytes(400_000), 1)
    await cloud.read(0, wait_s=50)
    assert not cloud.is_closed
    await cloud.read(0, wait_s=1_000)
    assert cloud.is_closed


async def test_a_broker_without_retained_messages_gets_them_as_plain_ones(autojump_clock, bridged):
    site, cloud = bridged
    await cloud.send(packet(0x20, b"\0\0\2\x25\0") + SUBACK)
    await (await site.connect()).publish("out", b"on", 1, retain=True)
    assert [each.retain for each in await cloud.messages()] == [False]


@pytest.mark.parametrize("event", ["outage", "restart", "no session", "lost CONNACK", "refused login", "new prefix"])
async def test_a_two_way_filter_is_repeated_unless_the_other_broker_is_known_to_have_it(
    autojump_clock, monkeypatch, event
):
    dialed, links = trio.open_memory_channel(9)
    codes = {"kept": 1, "refused": 0x80, "downgraded": 0, "plain": 0, "inward": 1}
    topics = [{"filter": name, "direction": "both"} for name in codes]
    topics[3]["qos"], topics[4]["direction"] = 0, "in"

    async def dial(_host, _port):
        ours, theirs = trio.testing.memory_stream_pair()
        dialed.send_nowait(RawClient(theirs, 4))
        return ours

    async def subscribed_after(connack):
        cloud = await links.receive()
        assert await cloud.read(1, wait_s=5)
        await cloud.send(connack and packet(0x20, connack))
        names = []
        if subscribe := await cloud.read(8, wait_s=1):
            names = [name for name in codes if name.encode() in subscribe[1]]
            await cloud.send(packet(0x90, b"\0\1" + bytes(map(codes.get, names))))
            await trio.sleep(1)
        await cloud.drop()
        return names

    monkeypatch.setattr(trio, "open_tcp_stream", dial)
    bridge = {"name": "cloud", "address": "127.0.0.1:1", "tls": False, "version": "3.1.1", "topics": topics}
    async with open_sites(bridges=[bridge]) as (site,):
        assert await subscribed_after(b"\1\0") == [*codes]
        if event == "new prefix":
            site._config = replace(site._config, prefix="farm/")
        if event in ("restart", "new prefix"):
            await site.restart()
        elif event in ("lost CONNACK", "refused login"):
            await subscribed_after(b"\0\5" if event == "refused login" else b"")
        is_known = event in ("outage", "restart", "refused login")
        assert await subscribed_after(b"\0\0" if event == "no session" else b"\1\0") == [*codes][is_known:]
        assert await subscribed_after(b"\1\0") == [*codes][1:]


async def test_a_new_connection_repeats_no_state_that_the_other_broker_may_have_changed(autojump_clock, monkeypatch):
    ours, theirs = trio.testing.memory_stream_pair()
    monkeypatch.setattr(trio, "open_tcp_stream", AsyncMock(return_value=ours))
    async with open_sites(bridge="127.0.0.1:1", bridge_tls=False, bridge_in=("b/#",), bridge_out=("#",)) as (site,):
        cloud, device = RawClient(theirs, 5), await site.connect()
        for topic in ("a", "b/1", "b/2"):
            await device.publish(topic, topic.encode(), retain=True)
        await cloud.send(CONNACK + SUBACK)
        assert await cloud.payloads(wait_s=2) == [b"a", b"b/1", b"b/2", b"a"], "the backlog, and then the states"
