"""`msg_timeout_max_s` allows long jobs, also in a queue that is in use, and whoever meets the limit learns of it."""

import math

import pytest
import trio

from dep2p import QueueOptions
from dep2p.errors import QueueExistsError
from dep2p.protocols.queues.flow.limits import ChannelLimits, QueueLimits
from tests.node.queues.api.prefetch_setup import remote_queue
from tests.node.queues.distributed.distributed_setup import cluster

both_kinds = pytest.mark.parametrize("kind", ["node", "client"])
ADVICE = "`dep2p queue limit jobs --msg-timeout-max "


def recording_handler(runs):
    """Each body is the seconds that its job takes."""

    async def handle(message):
        runs.append(("begun", message.attempts))
        await trio.sleep(float(message.body))
        runs.append(("done", message.attempts))

    return handle


async def set_limit(jobs, seconds):
    await jobs._queues.set_limits("jobs", msg_timeout_max_s=seconds)


@both_kinds
@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_running_job_of_twenty_minutes_finishes_once_with_only_the_maximum_raised(autojump_clock, kind, mode):
    runs = []
    async with remote_queue(kind) as jobs:
        await jobs.publish(b"1200", key="a")
        async with jobs.consumer("workers", recording_handler(runs), mode=mode):
            await trio.sleep(890)  # the last full renewal is over
            await set_limit(jobs, 3_600)
            await trio.sleep(320)
        info = await jobs.info()
    assert runs == [("begun", 1), ("done", 1)]
    assert (info.messages, info.dead, info.options.msg_timeout_s) == (0, 0, 60)


@pytest.mark.parametrize("most_s", [900, 7_200])
async def test_the_job_of_a_hung_worker_returns_after_the_timeout_whatever_the_maximum(autojump_clock, most_s):
    async with remote_queue("node") as jobs:
        await set_limit(jobs, most_s)
        await jobs.publish(b"job")
        async with jobs.consume("workers") as hung:
            await anext(hung)
            await trio.sleep(59)
            assert (await jobs.info()).channel("workers").timed_out == 0
            await trio.sleep(2)
            assert (await jobs.info()).channel("workers").timed_out == 1
        assert "timed_out_at_the_limit" not in (await jobs.info()).channel("workers").counts


@both_kinds
@pytest.mark.parametrize("mode", ["normal", "fifo"])
@pytest.mark.parametrize("timeout_s", [10, 40])
async def test_each_job_that_is_cancelled_for_its_time_is_logged_and_counted(
    autojump_clock, caplog, kind, mode, timeout_s
):
    async with remote_queue(kind, msg_timeout_s=timeout_s, msg_timeout_max_s=40, max_attempts=2) as jobs:
        await jobs.publish(b"100", key="a")
        async with jobs.consumer("workers", recording_handler([]), mode=mode):
            await trio.sleep(100)
        channel = (await jobs.info()).channel("workers")
    assert sum(ADVICE in each.getMessage() for each in caplog.records) == 2
    assert (channel.counts["timed_out_at_the_limit"], channel.dead) == (2, 1)


@both_kinds
async def test_a_fifo_worker_learns_of_a_raised_maximum(autojump_clock, kind):
    async with remote_queue(kind, msg_timeout_s=10, msg_timeout_max_s=20) as jobs:
        async with jobs.consumer("workers", recording_handler([]), mode="fifo", concurrency=1, cache_items=4) as worker:
            await set_limit(jobs, 3_600)
            await jobs.publish(b"200", key="a")
            await trio.sleep(210)
            await jobs.publish(b"3", key="a")
            await jobs.publish(b"3", key="b")  # it waits for more than 1/32 of the old limit
            await trio.sleep(10)
            assert (worker.statistics()["done"], worker.statistics().get("released_waiting", 0)) == (3, 0)


async def test_the_maximum_reaches_old_and_new_shards_and_outlasts_a_restart(autojump_clock):
    async with cluster(2) as nodes:
        queues, host = nodes.sides[0].queues, nodes.sides[1]
        await queues.create("jobs", nodes=[host.peer])
        await queues.create_channel("jobs", "c")
        await queues.set_limits("jobs", QueueLimits(publish_per_s=5))
        with pytest.raises(ValueError, match=f"{ADVICE}7200 --realm "):
            await queues.set_channel_limits("jobs", "c", ChannelLimits(msg_timeout_s=7_199.5))
        await queues.set_limits("jobs", msg_timeout_max_s=7_200)
        await queues.set_channel_limits("jobs", "c", ChannelLimits(msg_timeout_s=7_199.5))
        await queues.expand("jobs", 2, nodes=[host.peer])
        assert [each.options.msg_timeout_max_s for each in host.engine.registry.queues.values()] == [7_200] * 2
        await nodes.kill(0)
        await nodes.restart(0)
        info = await nodes.sides[0].queues.info("jobs")
        assert (info.options.msg_timeout_max_s, info.limits.publish_per_s) == (7_200, 5)


async def test_a_program_that_names_a_former_maximum_still_starts(autojump_clock):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", QueueOptions())
        for most_s in (1_800.5, math.inf):
            await queues.set_limits("jobs", msg_timeout_max_s=most_s)
        await nodes.kill(0)
        await nodes.restart(0)
        queues = nodes.sides[0].queues
        for options in (QueueOptions(), {"msg_timeout_max_s": 1_800.5}, {}):
            await queues.create("jobs", options)
        assert (await queues.info("jobs")).options.msg_timeout_max_s == 1e11
        with pytest.raises(QueueExistsError, match=f"{ADVICE}1000"):
            await queues.create("jobs", {"msg_timeout_max_s": 1_000})


@pytest.mark.parametrize("is_distributed", [False, True])
async def test_create_raises_the_maximum_to_a_longer_timeout_unless_it_is_named(autojump_clock, is_distributed):
    async with cluster(2) as nodes:
        queues, hosts = nodes.sides[0].queues, [nodes.sides[1].peer] if is_distributed else []
        for _ in range(2):
            await queues.create("jobs", {"msg_timeout_s": 7_200}, nodes=hosts)
        assert (await queues.info("jobs")).options.msg_timeout_max_s == 7_200
        with pytest.raises(ValueError, match="msg_timeout_max_s"):
            await queues.create("other", {"msg_timeout_s": 7_200, "msg_timeout_max_s": 3_600}, nodes=hosts)


@pytest.mark.parametrize(
    ("most_s", "text"), [(30, "of the queue"), (100, "of the channel 'c'"), (0, "at least"), (math.nan, "NaN")]
)
async def test_a_maximum_below_a_timeout_is_refused(autojump_clock, most_s, text):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs")
        await queues.create_channel("jobs", "c")
        await queues.set_channel_limits("jobs", "c", ChannelLimits(msg_timeout_s=300))
        with pytest.raises(ValueError, match=text):
            await queues.set_limits("jobs", QueueLimits(publish_per_s=5), msg_timeout_max_s=most_s)
        info = await queues.info("jobs")
        assert (info.options.msg_timeout_max_s, info.limits.publish_per_s) == (900, 0)
