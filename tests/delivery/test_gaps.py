"""A subscriber learns of its own losses, with their number, although no further message comes."""

import trio

from dep2p import Lagged
from tests.delivery.test_log import in_a_fleet, read


@in_a_fleet
async def test_losses_on_many_topics_reach_their_own_readers_once(fleet):
    async with (
        fleet.running("reader") as reader,
        reader.subscribe("sensors.>") as sensors,
        reader.subscribe("alarm") as alarms,
    ):
        await trio.sleep(5)
        await fleet.cut(reader, fleet.hub)
        for topic in (*(f"sensors.{each}" for each in range(300)), "alarm"):
            await fleet.hub.publish_reliably(topic, b"", ttl_s=5)
        await trio.sleep(10)
        fleet.network.heal()
        assert await read(sensors, 120) == [Lagged(300)]
        assert await read(alarms) == [Lagged(1)]
        assert not fleet.hub.delivery().context.gaps.has(reader.peer_id)
        await fleet.hub.publish_reliably("alarm", b"next")
        assert await read(alarms) == [b"next"]
