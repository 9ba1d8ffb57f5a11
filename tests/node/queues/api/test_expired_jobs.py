"""A handler that has read `expired` as true gets its job again, and `expired` is true when a lease may be lost."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.client.queues import push_consumer as client_consumer
from dep2p.errors import StoreUnknownError
from dep2p.node.queues.public import push_consumer as node_consumer
from dep2p.node.queues.remote.consumer import RemoteConsumer
from dep2p.testing import MemoryRealm
from tests.node.queues.api.prefetch_setup import remote_queue

both_kinds = pytest.mark.parametrize("kind", ["node", "client"])


@pytest.fixture
def sleep_machine(monkeypatch):
    """Returns a function that lets the workers' machine sleep, while the broker's clock stands still too."""
    slept = []
    for module in (client_consumer, node_consumer):
        monkeypatch.setattr(module, "asleep_s", lambda: sum(slept))
    return slept.append


async def uninterruptible(seconds):
    with trio.CancelScope(shield=True):
        await trio.sleep(seconds)


@both_kinds
@pytest.mark.parametrize("mode", ["normal", "fifo"])
@pytest.mark.parametrize("asks", [True, False])
async def test_a_late_handler_finishes_its_job_only_if_it_has_not_read_expired(autojump_clock, kind, mode, asks):
    done = []

    async def handle(message):
        if message.attempts == 1:
            await uninterruptible(5)
        if not (asks and message.expired):
            done.append(message.attempts)

    async with remote_queue(kind, msg_timeout_s=4.0, msg_timeout_max_s=4.0) as jobs:
        await jobs.publish(b"job", key="a")
        async with jobs.consumer("workers", handle, mode=mode, concurrency=1):
            await trio.sleep(20)
        info = await jobs.info()
    assert (done, info.messages, info.dead) == ([2 if asks else 1], 0, 0)


@both_kinds
@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_false_alarm_after_a_sleep_repeats_even_a_job_with_one_attempt(
    autojump_clock, sleep_machine, kind, mode
):
    runs = []

    async def handle(message):
        if not runs:
            sleep_machine(3_600)
        runs.append((message.body, message.attempts, message.expired))

    async with remote_queue(kind, max_attempts=1) as jobs:
        await jobs.publish_many([b"created", b"paid"], key="a")
        async with jobs.consumer("workers", handle, mode=mode, concurrency=1):
            await trio.sleep(5)
        info = await jobs.info()
    assert runs == [(b"created", 1, True), (b"created", 2, False), (b"paid", 1, False)]
    assert (info.messages, info.dead) == (0, 0)


@both_kinds
async def test_the_next_worker_knows_that_a_stopped_job_has_run(autojump_clock, sleep_machine, kind):
    runs = []

    async def handle(message):
        if not runs:
            await trio.sleep(2)
            sleep_machine(40)
        runs.append((message.body, message.attempts, message.expired))

    async with remote_queue(kind) as jobs:
        await jobs.publish_many([b"created", b"paid"], key="a")
        for _ in range(2):
            async with jobs.consumer("workers", handle, mode="fifo"):
                await trio.sleep(1)
    assert runs == [(b"created", 1, True), (b"created", 2, False), (b"paid", 1, False)]


@asynccontextmanager
async def worker_with_late_answers(handle, delay_s, **options):
    """A client's FIFO worker that hears nothing of its touches for a while, although its daemon keeps the lease."""
    async with MemoryRealm().client() as client:
        jobs = await client.queues.create("jobs", options)
        consumer = jobs.consumer("workers", handle, mode="fifo")
        send = client_consumer.ClientPushConsumer._send

        async def late(self, core, opened, reports, **more):
            if any(each.is_touch for each in reports):
                await trio.sleep(delay_s)
            await send(self, core, opened, reports, **more)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client_consumer.ClientPushConsumer, "_send", late)
            async with consumer:
                yield jobs


async def test_a_long_healthy_job_never_expires(autojump_clock):
    seen = set()

    async def handle(message):
        for _ in range(300):
            await trio.sleep(1)
            seen.add((message.attempts, message.expired))

    async with worker_with_late_answers(handle, 0) as jobs:
        await jobs.publish(b"job", key="a")
        await trio.sleep(310)
        assert (seen, (await jobs.info()).messages) == ({(1, False)}, 0)


async def test_each_job_doubts_a_silent_lease_once(autojump_clock, caplog):
    runs = []

    async def handle(message):
        await trio.sleep(25)
        runs.append((message.attempts, message.expired))

    async with worker_with_late_answers(handle, 20, max_attempts=1, msg_timeout_s=300.0) as jobs:
        for _ in range(2):
            await jobs.publish(b"job", key="a")
            await trio.sleep(200)
        info = await jobs.info()
    assert runs == [(1, True), (2, False)] * 2
    assert (info.messages, info.dead) == (0, 0)
    assert caplog.text.count("is handled again") == 2


@both_kinds
async def test_a_renewal_that_fails_is_sent_again(autojump_clock, monkeypatch, kind):
    confirm, failures, runs = RemoteConsumer.confirm, [StoreUnknownError("no answer")], []

    async def fail_once(self, results):
        if failures:
            raise failures.pop()
        return await confirm(self, results)

    async def handle(message):
        await trio.sleep(15)
        runs.append((message.attempts, message.expired))

    monkeypatch.setattr(RemoteConsumer, "confirm", fail_once)
    async with remote_queue(kind, msg_timeout_s=10.0) as jobs:
        await jobs.publish(b"job")
        async with jobs.consumer("workers", handle):
            await trio.sleep(40)
    assert (runs, failures) == ([(1, False)], [])
