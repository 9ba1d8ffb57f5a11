"""Jobs that wait in a FIFO worker neither lose their time nor hold up other keys."""

import itertools

import pytest
import trio

from dep2p import RejectMessage, RetryMessage
from dep2p.client import ChannelLimits
from tests.node.queues.api.prefetch_setup import remote_queue

pytestmark = pytest.mark.parametrize("kind", ["node", "client"])


@pytest.mark.parametrize("cache_items", [0, 16])
async def test_long_jobs_get_their_whole_time_however_long_they_have_waited(autojump_clock, kind, cache_items):
    done = []

    async def handle(message):
        await trio.sleep(50)
        done.append((int(message.body), message.attempts))

    async with remote_queue(kind, msg_timeout_s=20.0, msg_timeout_max_s=60.0) as jobs:
        for number in range(6):
            await jobs.publish(b"%d" % number, key=f"customer {number}")
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1, cache_items=cache_items):
            await trio.sleep(310)
    assert sorted(done) == [(number, 1) for number in range(6)]


async def test_a_retry_beyond_the_longest_hold_keeps_its_delay_and_its_count(autojump_clock, kind):
    runs = []

    async def handle(message):
        runs.append((message.attempts, trio.current_time()))
        raise RetryMessage("closed", delay_s=100)

    async with remote_queue(kind, msg_timeout_s=20.0, msg_timeout_max_s=60.0, max_attempts=4) as jobs:
        await jobs.publish(b"job", key="a")
        async with jobs.consumer("billing", handle, mode="fifo"):
            await trio.sleep(450)
        assert (await jobs.info()).dead == 1
    assert [attempts for attempts, _at in runs] == [1, 2, 3, 4]
    assert [round(after[1] - before[1]) for before, after in itertools.pairwise(runs)] == [100] * 3


@pytest.mark.parametrize(("delay_s", "passes"), [(120, True), (5, False)])
async def test_only_long_retries_leave_their_room_to_other_keys(autojump_clock, kind, delay_s, passes):
    healthy = []

    async def handle(message):
        if message.body == b"failing":
            raise RetryMessage("closed", delay_s=delay_s)
        healthy.append(message.key)

    async with remote_queue(kind) as jobs:
        for number in range(100):
            await jobs.publish(b"failing", key=f"customer {number}")
        await jobs.publish(b"healthy", key="another")
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1):
            await trio.sleep(4)
    assert bool(healthy) is passes


async def test_the_next_worker_knows_that_a_job_has_failed(autojump_clock, kind):
    runs = []

    async def handle(message):
        runs.append((message.body, message.attempts))
        if message.body == b"created" and len(runs) == 1:
            raise RetryMessage("closed", delay_s=600)

    async with remote_queue(kind) as jobs:
        await jobs.publish_many([b"created", b"paid"], key="a")
        for _ in range(2):
            async with jobs.consumer("billing", handle, mode="fifo"):
                await trio.sleep(1)
    assert runs == [(b"created", 1), (b"created", 2), (b"paid", 1)]


@pytest.mark.parametrize("unaffected", [(), range(0, 400, 50)], ids=["all fail", "a few succeed"])
async def test_an_outage_spares_most_of_a_backlog(autojump_clock, kind, unaffected):
    async def handle(message):
        if trio.current_time() < healed_s and int(message.body) not in unaffected:
            raise RetryMessage("the database is down", delay_s=30)

    async with remote_queue(kind, max_attempts=2) as jobs:
        for number in range(400):
            await jobs.publish(b"%d" % number, key=f"customer {number}")
        healed_s = trio.current_time() + 55
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1):
            await trio.sleep(100)
        info = await jobs.info()
    assert info.messages == 0
    assert 0 < info.dead <= 200


async def test_failing_keys_among_enough_healthy_ones_delay_none(autojump_clock, kind):
    healthy = []

    async def handle(message):
        if int(message.body) % 4:
            raise RetryMessage("closed", delay_s=600)
        healthy.append(message.key)

    async with remote_queue(kind) as jobs:
        for number in range(300):
            await jobs.publish(b"%d" % number, key=f"customer {number}")
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1):
            await trio.sleep(4)
    assert len(healthy) == 75


async def test_very_many_failing_keys_only_delay_a_healthy_one(autojump_clock, kind, caplog):
    healthy = []

    async def handle(message):
        if message.body == b"failing":
            raise RetryMessage("closed", delay_s=600)
        healthy.append(message.key)

    async with remote_queue(kind) as jobs:
        for number in range(160):
            await jobs.publish(b"failing", key=f"customer {number}")
        await jobs.publish(b"healthy", key="another")
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1):
            await trio.sleep(5)
            assert not healthy
            await trio.sleep(35)
    assert healthy == ["another"]
    assert caplog.text.count("looks like an outage") == 1
    assert "set cache_items above their number" in caplog.text


async def test_the_remedy_of_the_log_passes_very_many_failing_keys_at_once(autojump_clock, kind):
    healthy = []

    async def handle(message):
        if message.body == b"failing":
            raise RetryMessage("closed", delay_s=600)
        healthy.append(message.key)

    async with remote_queue(kind) as jobs:
        for number in range(160):
            await jobs.publish(b"failing", key=f"customer {number}")
        await jobs.publish(b"healthy", key="another")
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1, cache_items=200):
            await trio.sleep(5)
            assert healthy == ["another"]


async def test_an_outage_spares_the_backlog_of_a_handler_that_counts_its_attempts(autojump_clock, kind):
    async def handle(message):
        if trio.current_time() < healed_s:
            raise RejectMessage("given up") if message.attempts >= 2 else RetryMessage("database down", delay_s=30)

    async with remote_queue(kind, max_attempts=0) as jobs:
        for number in range(400):
            await jobs.publish(b"job", key=f"customer {number}")
        healed_s = trio.current_time() + 55
        async with jobs.consumer("billing", handle, mode="fifo", concurrency=1):
            await trio.sleep(100)
        assert 0 < (await jobs.info()).dead <= 200


@pytest.mark.parametrize(("changed", "own", "expected"), [(7, None, 7), (2, None, 2), (7, 3, 3)])
async def test_a_running_worker_obeys_a_changed_limit_on_attempts(autojump_clock, kind, changed, own, expected):
    runs = []

    async def handle(message):
        runs.append(message.attempts)
        raise RetryMessage("closed", delay_s=5)

    async with remote_queue(kind, max_attempts=4) as jobs:
        await jobs.publish(b"job", key="a")
        async with jobs.consumer("billing", handle, mode="fifo", max_attempts=own):
            await trio.sleep(2)
            await jobs._queues.set_channel_limits(jobs.name, "billing", ChannelLimits(max_attempts=changed))
            await trio.sleep(60)
        assert (await jobs.info()).dead == 1
    assert runs == list(range(1, expected + 1))


async def test_a_worker_that_gets_no_answer_about_the_limit_uses_the_last_one(autojump_clock, kind):
    async def handle(_message):
        raise RetryMessage("closed", delay_s=1)

    async with remote_queue(kind, max_attempts=4) as jobs, jobs.consumer("billing", handle, mode="fifo") as worker:
        worker._attempt_limit._describe = trio.sleep_forever
        await jobs.publish(b"job", key="a")
        await trio.sleep(7)
        assert (await jobs.info()).dead == 1
