"""A site whose topics have a prefix in the realm."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.listeners import mqtt_certificates
from dep2p.errors import ConfigError
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites, string


@asynccontextmanager
async def farm_and_office(**settings):
    async with open_sites(natives=1) as (office, node), Site(node, prefix="farm/", **settings).running() as farm:
        await trio.sleep(5)
        yield farm, office


async def topics(client):
    return [each.topic for each in await client.messages()]


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("text", ["#", "$share/g/#"])
async def test_only_the_realm_sees_the_prefix(autojump_clock, qos, text):
    async with farm_and_office(local_topics=("camera",)) as (farm, office):
        near, far = await farm.subscriber(text), await office.subscriber("#", options=6)
        device = await farm.connect(will=("will", b"x"))
        for topic in ("temp", "camera"):
            await device.publish(topic, b"x", qos, retain=True)
        await device.drop()
        for topic in ("set", "farm", "farm/", "farm/$SYS/a", "farm/set"):
            await far.publish(topic, b"x", qos)
        assert (await topics(near), await topics(far)) == (
            ["temp", "camera", "will", "set"],
            ["farm/temp", "farm/will"],
        )
        assert await topics(await farm.subscriber("+")) == ["temp", "camera"]
        assert await near.unsubscribe(text) == b"\0\0"
        assert await topics(await farm.subscriber("$SYS/broker/version")) == ["$SYS/broker/version"]


async def test_response_topics_and_acl_rules_are_in_the_clients_spelling(autojump_clock, tmp_path):
    (tmp_path / "acl").write_text("topic ask\n")
    async with farm_and_office(acl_file=str(tmp_path / "acl")) as (farm, office):
        near, far = await farm.subscriber("#"), await office.subscriber("#")
        assert await near.publish("farm/ask", b"", 1) == 0x87
        await near.publish("ask", b"", 1, properties=b"\1\1\x08" + string("answer"))
        for client, topic in ((near, "answer"), (far, "farm/answer")):
            assert [each.properties for each in await client.messages()] == [b"\1\1\x08" + string(topic)]


async def test_a_stored_session_follows_a_new_prefix(autojump_clock):
    async with open_sites() as (before,):
        await (await before.subscriber("set", "door", **PERSISTENT)).drop()
        await before.node.publish("set", b"old")
        await trio.sleep(1)
        await before.crash()
        after = Site(before.node, prefix="farm/")
        after.store = before.store
        async with after.running():
            await after.node.publish("farm.set", b"new")
            assert await topics(await after.connect("door", **PERSISTENT)) == ["set", "set"]


@pytest.mark.parametrize("text", ["farm", "/", "farm/#", "+/", "$SYS/", "x" * 200 + "/"])
def test_a_wrong_prefix_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="prefix"):
        mqtt_certificates(MqttConfig(prefix=text), tmp_path)
