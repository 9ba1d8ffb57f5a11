"""A site's programs and MQTT clients reach a capture in different lanes, so one can pass the backlog of the other."""

from random import Random

import pytest
import trio

from dep2p import TopicMessage
from dep2p.testing import MemoryNetwork
from tests.node.delivery.lane_choice.client_lanes_setup import publish
from tests.node.history.capture.capture_setup import fleet

_BACKLOG = 600


@pytest.mark.long_except("80-sensors.*")
@pytest.mark.parametrize(("passing", "name"), [(10, "sensors.>"), (80, "sensors.>"), (80, "sensors.*")])
async def test_a_reader_gets_each_senders_messages_in_order_and_no_gap(autojump_clock, passing, name):
    """The larger number is more than a position has holes for."""
    network, random = MemoryNetwork(), Random(1)
    got = {"sensors.bulk": [], "sensors.temp": [], "sensors.program": []}

    async def read(messages):
        async for message in messages:
            assert isinstance(message, TopicMessage)
            got[message.topic].append(int.from_bytes(message.body[:2]))

    async with (
        fleet(2, network=network) as (hub, site),
        hub.subscribe(name, durable="database") as messages,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(read, messages)
        network.bytes_per_s = 8_000
        for number in range(_BACKLOG):
            await publish(site, "bulk", "sensors.bulk", number.to_bytes(2) + random.randbytes(2_000))
        for number in range(2 * passing):
            await publish(site, "sensor", "sensors.temp", number.to_bytes(2))
            await site.publish_reliably("sensors.program", number.to_bytes(2), ttl_s=3_600)
            if number == passing:
                await trio.sleep(30)
                network.bytes_per_s = 10_000_000
            elif number < passing:
                await trio.sleep(1)
        await trio.sleep(300)
        nursery.cancel_scope.cancel()
    assert got["sensors.temp"] == got["sensors.program"] == list(range(2 * passing))
    assert got["sensors.bulk"] == list(range(_BACKLOG))
