"""Only what is wanted leaves a site, and its own clients never wait for that."""

import pytest
import trio

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.listeners import mqtt_certificates
from dep2p.daemon.mqtt.realm_subscriptions import RealmSubscriptions
from dep2p.errors import ConfigError
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.uplink_setup import IMAGE, images_crossing
from tests.daemon.mqtt.world import open_sites
from tests.node.realm.rights.certificates import bodies


async def with_many_filters(site):
    reader = await site.connect()
    for number in range(40):
        await reader.subscribe(f"vendor{number}/#")
    return reader


@pytest.mark.parametrize("qos", [0, 1])
async def test_many_filters_bring_nothing_else(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as (one, other), one.node.subscribe("camera") as program:
        far, camera = await with_many_filters(other), await one.subscriber("camera")
        with images_crossing(network, 1):
            for topic in ("camera", "nobody", "vendor0", "vendor40/a"):
                await camera.publish(topic, IMAGE, qos)
            await trio.sleep(5)
        assert await far.payloads() == await camera.payloads() == await bodies(program) == [IMAGE]
        await far.subscribe("camera")
        await camera.publish("camera", b"wanted", qos)
        assert await far.payloads() == [b"wanted"]


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("name", ["camera", ">"])
async def test_a_program_beside_many_filters_gets_its_topics(autojump_clock, qos, name):
    async with open_sites(2) as (one, other):
        await with_many_filters(other)
        async with other.node.subscribe(name) as program:
            await trio.sleep(0.05)
            await (await one.connect()).publish("camera", b"x", qos)
            assert await bodies(program) == [b"x"]


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_retained_message_crosses_once_for_each_site(autojump_clock, count, qos):
    network = MemoryNetwork()
    async with open_sites(count, network=network) as sites:
        readers = [await each.subscriber("camera") for each in sites]
        await readers[0].publish("first", b"x", 1, retain=True)
        await trio.sleep(10)
        with images_crossing(network, count - 1):
            await readers[0].publish("camera", IMAGE, qos, retain=True)
            await trio.sleep(10)
        for each in [*readers, await sites[-1].subscriber("camera")]:
            assert await each.payloads() == [IMAGE]


@pytest.mark.long_except("True")
@pytest.mark.parametrize("retain", [False, True])
async def test_a_slow_uplink_delays_no_local_client(autojump_clock, retain):
    async with open_sites(2, network=MemoryNetwork(bytes_per_s=250_000)) as (one, other):
        await other.subscriber("image")
        near, camera = await one.subscriber("event"), await one.connect()
        for _ in range(300):
            await camera.send(
                camera.publish_packet("image", IMAGE, retain=retain) + camera.publish_packet("event", b"")
            )
            await trio.sleep(0.07)
        assert len(await near.messages(wait_s=0.01)) == 300


async def test_each_site_has_its_own_messages_and_values_on_local_topics(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network, local_topics=("camera/#",)) as (one, other):
        near, far = await one.subscriber("camera/+"), await other.subscriber("#")
        with images_crossing(network, 0):
            camera = await one.connect(will=("camera/will", b"will"))
            for topic, payload in (("camera/a", IMAGE), ("camera/b", b"x"), ("camera/b", b"")):
                await camera.publish(topic, payload, 1, retain=True)
            await camera.drop()
            assert (await near.payloads(), await far.payloads(wait_s=10)) == ([IMAGE, b"x", b"", b"will"], [])
        await one.restart()
        assert [await (await each.subscriber("#")).payloads() for each in (one, other)] == [[IMAGE], []]


@pytest.mark.parametrize("text", ["", "camera/#/image", "$share/g/camera"])
def test_a_wrong_local_topic_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="local_topics"):
        mqtt_certificates(MqttConfig(local_topics=(text,)), tmp_path)


@pytest.mark.parametrize(("delay_s", "expected"), [(1, [b"first", b"second"]), (5, [b"second"])])
async def test_qos_1_does_not_overtake_qos_0(autojump_clock, monkeypatch, delay_s, expected):
    held, pass_on = [], RealmSubscriptions._on_messages
    monkeypatch.setattr(RealmSubscriptions, "_on_messages", lambda *arguments: held.append(arguments))
    async with open_sites(2) as (one, other):
        reader, writer = await other.subscriber("a/+"), await one.connect()
        await writer.send(writer.publish_packet("a/0", b"first") + writer.publish_packet("unwanted", b""))
        await writer.publish("a/1", b"second", 1)
        await trio.sleep(delay_s)
        for each in held:
            pass_on(*each)
        assert await reader.payloads() == expected
        assert other.server.counts["messages_dropped_overtaken"] == 2 - len(expected)
