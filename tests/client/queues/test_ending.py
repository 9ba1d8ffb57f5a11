"""How a program with a client ends: signals, `sys.exit`, time limits, and blocks that are left in another task."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from signal import SIGINT, SIGTERM

import anyio
import pytest
import sniffio

from dep2p.client import Client, FeedEndedError
from tests.client.queues.ending_worker import until
from tests.embedded.embedded_client_setup import in_memory

pytestmark = pytest.mark.real


async def ten_jobs(client, **options):
    jobs = await client.queues.create("jobs", options)
    await jobs.publish_many([b"%d" % number for number in range(10)])
    return jobs


async def attempts_left_in(jobs):
    """Take what the queue still has, once its consumer has gone; return the attempt of each job."""
    while (channel := (await jobs.info()).channels[0]).consumers:  # noqa: ASYNC110
        await anyio.sleep(0.01)
    async with jobs.consume("work", count=channel.ready, max_in_flight=10) as messages:
        return {int(each.body): each.attempts async for each in messages}


async def stuck(_message):
    await anyio.sleep_forever()


def end_worker(socket, library, how, signals):
    command = [sys.executable, Path(__file__).with_name("ending_worker.py"), library, socket, how]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as worker:
        try:
            for number in signals:
                worker.stdout.readline()
                worker.send_signal(number)
            return worker.wait(25)
        finally:
            worker.kill()


@pytest.mark.long_except("asyncio-interrupt-signals3--2")
@pytest.mark.parametrize(
    ("how", "signals", "status"),
    [
        ("serve", [SIGTERM], 0),
        ("wait", [SIGTERM], -SIGTERM),
        ("loop", [SIGTERM], -SIGTERM),
        ("interrupt", [], -SIGINT),
        ("exit", [], 3),
        ("handler exits", [], 3),
    ],
)
def test_a_worker_finishes_its_jobs_sends_their_results_and_gives_back_the_rest(run, served, how, signals, status):
    async def body(client):
        jobs, results = await ten_jobs(client), await client.queues.create("results")
        assert end_worker(served.socket, sniffio.current_async_library(), how, signals) == status
        left = await attempts_left_in(jobs)
        assert left.pop(2, 2) == (2 if how == "handler exits" else 1)
        assert left == dict.fromkeys(range(3, 10), 1)
        async with results.consume("check", count=2, max_in_flight=2) as messages:
            assert {each.body async for each in messages} == {b"0", b"1"}

    run(body)


@pytest.mark.long_except("asyncio-2", "trio-15")
@pytest.mark.parametrize("number", [SIGINT, SIGTERM])
def test_a_second_signal_does_not_wait(run, served, number):
    async def body(client):
        await ten_jobs(client)
        assert end_worker(served.socket, sniffio.current_async_library(), "stuck", [number, number]) != 0

    run(body)


def test_serve_keeps_the_time_limit_and_the_program_s_own_signal_handler(run, served):
    heard = []

    def own(number, _frame):
        heard.append(number)

    async def terminate(consumer):
        await until(lambda: consumer.running)
        signal.raise_signal(SIGTERM)

    async def body(other):
        jobs = await ten_jobs(other)
        async with (
            Client.open(served.socket, drain_timeout_s=0.01) as client,
            client.queues.consumer("jobs", "work", stuck, concurrency=1) as consumer,
            anyio.create_task_group() as group,
        ):
            group.start_soon(terminate, consumer)
            await client.serve()
            assert consumer.is_over
            assert await client.healthy()
        assert await attempts_left_in(jobs) == dict.fromkeys(range(10), 1)

    before = signal.signal(SIGTERM, own)
    try:
        run(body)
        assert (heard, signal.getsignal(SIGTERM)) == ([SIGTERM], own)
    finally:
        signal.signal(SIGTERM, before)


def test_cancelling_a_consumer_charges_only_the_job_that_has_begun(run):
    async def body(client):
        jobs = await ten_jobs(client)

        async def handle(message):
            await until(lambda: entered)
            scope.cancel()
            await stuck(message)

        entered = None
        with anyio.CancelScope() as scope:
            async with jobs.consumer("work", handle, concurrency=1, drain_timeout_s=600) as entered:
                await anyio.sleep_forever()
        assert await attempts_left_in(jobs) == dict.fromkeys(range(10), 1) | {0: 2}

    run(body)


def test_an_exit_that_stops_the_event_loop_charges_only_the_job_that_has_begun(served, caplog):
    async def handle(message):
        asyncio.get_running_loop().call_soon(sys.exit)  # as a signal handler would
        await stuck(message)

    async def work():
        async with Client.open(served.socket) as client:
            jobs = await client.queues.create("jobs")
            async with jobs.consumer("work", handle, concurrency=1):
                await ten_jobs(client)
                await anyio.sleep_forever()

    async def look():
        async with Client.open(served.socket) as client:
            return await attempts_left_in(client.queues.queue("jobs"))

    with pytest.raises(SystemExit):
        asyncio.run(work())
    assert asyncio.run(look()) == dict.fromkeys(range(10), 1) | {0: 2}
    assert "failed" not in caplog.text


def test_jobs_with_one_attempt_are_not_prefetched(run):
    async def body(client):
        jobs = await ten_jobs(client, max_attempts=1)
        async with jobs.consumer("work", stuck, concurrency=2, drain_timeout_s=0) as consumer:
            await until(lambda: consumer.running == 2)
            assert (await jobs.info()).channels[0].in_flight == 2

    run(body)


def test_an_exclusive_channel_gives_the_last_attempts_after_a_loss_one_at_a_time(run):
    async def body(client):
        jobs = await ten_jobs(client, max_attempts=2)
        async with jobs.consume("work", exclusive=True, count=10, max_in_flight=10) as messages:
            assert len([each async for each in messages]) == 10
        async with jobs.consume("work", exclusive=True, count=10, max_in_flight=10) as messages:
            async for each in messages:
                assert (each.attempts, (await jobs.info()).channels[0].in_flight) == (2, 1)
                await each.finish()

    run(body)


@pytest.mark.parametrize("is_embedded", [False, True])
def test_blocks_are_entered_used_and_left_in_different_tasks(served, is_embedded):
    stack, handled = AsyncExitStack(), []

    async def handle(message):
        handled.append(message.body)

    with asyncio.Runner() as runner:

        def enter(block):
            return runner.run(stack.enter_async_context(block))

        client = enter(in_memory() if is_embedded else Client.open(served.socket))
        jobs = runner.run(client.queues.create("jobs"))
        if is_embedded:
            enter(client.subscribe("news"))
        consumer, messages = enter(jobs.consumer("work", handle)), enter(jobs.consume("other"))
        runner.run(enter(jobs.producer()).send(b"job"))
        assert runner.run(anext(messages)).body == b"job"
        runner.run(until(lambda: handled))
        runner.run(stack.aclose())
        assert consumer.is_over
        assert not asyncio.all_tasks(runner.get_loop())


def test_a_failed_block_ends_even_if_it_swallows_a_cancellation_and_leaves_its_task_uncancelled(served):
    async def stubborn(jobs):
        async with jobs.consumer("work", stuck):
            try:
                await jobs.delete()
                await anyio.sleep_forever()
            except asyncio.CancelledError:
                await anyio.sleep_forever()

    async def main():
        async with Client.open(served.socket) as client:
            with pytest.raises(FeedEndedError):
                await stubborn(await client.queues.create("jobs"))
            assert asyncio.current_task().cancelling() == 0

    asyncio.run(main())


def test_ctrl_c_lets_the_handler_of_an_embedded_client_finish():
    finished = []

    async def main():
        async def handle(message):
            signal.raise_signal(SIGINT)
            await until(lambda: consumer.statistics().get("released"))
            finished.append(message.body)

        async with in_memory() as client:
            jobs = await client.queues.create("jobs")
            async with jobs.consumer("work", handle, concurrency=1, cache_items=2) as consumer:
                await jobs.publish_many([b"begun", b"untouched"])
                await anyio.sleep_forever()

    before = signal.signal(SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(main())
    finally:
        signal.signal(SIGINT, before)
    assert finished == [b"begun"]
