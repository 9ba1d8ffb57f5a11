"""A delay is kept or refused: a queue accepts none that its ``ttl_s`` would end first, and cuts none unasked."""

import pytest
import trio

from dep2p import QueueOptions, RetryMessage
from dep2p.client import MonitorQuery
from dep2p.testing import MemoryRealm
from tests.node.queues.nodes import queue_sides

HOUR_S, DAY_S = 3_600, 86_400


async def test_a_publish_or_a_new_time_beyond_the_time_to_live_is_refused(autojump_clock):
    async with MemoryRealm().client() as client:
        jobs = await client.queues.create("jobs", {"ttl_s": HOUR_S})
        async with jobs.consume("workers") as messages:
            with pytest.raises(ValueError, match="ttl_s of 3600"):
                await jobs.publish_many([b"never", b"runs"], delay_s=HOUR_S)
            message_id = await jobs.publish(b"job", delay_s=600)
            await trio.sleep(300)
            with pytest.raises(ValueError, match="counts from the publish"):
                await client.queues.reschedule("jobs", [message_id], HOUR_S - 200)
            with trio.fail_after(301):
                assert (await anext(messages)).body == b"job"
        assert (await jobs.info()).counts["published"] == 1


@pytest.mark.parametrize(("delay_s", "is_named"), [(1_800, False), (7_200, True)])
async def test_a_requeue_beyond_the_time_to_live_is_a_finding(autojump_clock, delay_s, is_named):
    async with MemoryRealm().client() as client:
        jobs = await client.queues.create("jobs", {"ttl_s": 3_600.0})
        async with jobs.consume("workers") as messages:
            await jobs.publish(b"job")
            await (await anext(messages)).requeue(delay_s)
            await trio.sleep(5)
            texts = [each.text for each in (await client.admin.monitor(MonitorQuery())).attention]
    assert any("will never be delivered" in each for each in texts) is is_named


@pytest.mark.parametrize(
    ("options", "waits_s"),
    [
        ({}, DAY_S),
        (QueueOptions(partitions=2), DAY_S),
        ({"delay_max_s": HOUR_S}, HOUR_S),
        (QueueOptions(delay_max_s=HOUR_S), HOUR_S),
        ({"delay_max_s": 60}, 60),
        ({"ttl_s": DAY_S / 2}, HOUR_S),
    ],
)
async def test_a_retry_for_tomorrow_is_cut_only_by_a_chosen_limit_or_to_outrun_its_expiry(
    autojump_clock, options, waits_s
):
    async def handle(_message):
        raise RetryMessage("over the quota", delay_s=DAY_S)

    async with queue_sides(1) as [broker]:
        jobs = await broker.queues.create("jobs", options)
        async with jobs.consumer("workers", handle):
            await jobs.publish(b"job")
            await trio.sleep(1)
        (job,) = await broker.queues.peek("jobs", "workers")
        assert job.due_s - job.published_s == pytest.approx(waits_s, abs=1)
