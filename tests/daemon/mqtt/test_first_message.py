"""A first message between a program and an MQTT client arrives, or the log says why not."""

import pytest

from dep2p.base.mistake_warnings import warn_once
from tests.daemon.mqtt.world import Site, packet, string
from tests.node.pubsub.members import LooseMembers


@pytest.mark.parametrize("leaf", [None, "publisher", "subscriber"])
@pytest.mark.parametrize("call", ["publish", "publish_reliably"])
async def test_what_a_program_publishes_right_after_suback_arrives(autojump_clock, leaf, call):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(leaf=leaf)
        await members.connect(subscriber, publisher)
        async with Site(subscriber).running() as site:
            reader = await site.connect()
            await reader.send(packet(0x82, b"\0\7\0" + string("barn/+") + b"\1"))
            assert await reader.read(9, wait_s=2)
            await getattr(publisher, call)("barn.door", b"open")
            assert await reader.payloads(wait_s=5) == [b"open"]


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize(("written", "warnings"), [("barn/door", 1), ("barn.door", 0), ("chat/room", 0), (">", 0)])
async def test_a_subscription_in_the_spelling_of_mqtt_is_reported(autojump_clock, caplog, is_local, written, warnings):
    warn_once.cache_clear()
    async with LooseMembers() as members:
        broker, other = await members.pair(leaf=None)
        await members.connect(other, broker)
        async with Site(broker).running() as site, (broker if is_local else other).subscribe(written):
            device = await site.connect()
            assert await device.publish("barn/door", b"open", 1) is not None
    assert caplog.text.count("subscribe to 'barn.door'") == warnings
