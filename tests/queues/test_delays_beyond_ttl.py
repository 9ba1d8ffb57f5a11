"""`check` warns as soon as a message gets a delay that its queue's ``ttl_s`` will not let it outlast."""

import pytest
import trio

from dep2p.client import MonitorQuery
from dep2p.testing import MemoryRealm


@pytest.mark.parametrize("way", ["publish", "reschedule", "requeue"])
@pytest.mark.parametrize(("delay_s", "is_named"), [(1_800, False), (7_200, True)])
async def test_a_delay_beyond_the_time_to_live_is_a_finding(autojump_clock, way, delay_s, is_named):
    async with MemoryRealm().client() as client:
        jobs = await client.queues.create("jobs", {"ttl_s": 3_600.0})
        async with jobs.consume("workers") as messages:
            first_delay_s = {"publish": delay_s, "reschedule": 600, "requeue": 0}[way]
            message_id = await jobs.publish(b"job", delay_s=first_delay_s)
            if way == "reschedule":
                await client.queues.reschedule("jobs", [message_id], delay_s)
            elif way == "requeue":
                await (await anext(messages)).requeue(delay_s)
            await trio.sleep(5)
            texts = [each.text for each in (await client.admin.monitor(MonitorQuery())).attention]
    assert any("will never be delivered" in each for each in texts) is is_named
