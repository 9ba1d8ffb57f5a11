"""A SUBACK also waits for the neighbours that are no sites."""

import pytest

from tests.daemon.mqtt.world import Site, packet, string
from tests.pubsub.members import LooseMembers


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
