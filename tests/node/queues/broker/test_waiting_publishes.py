"""Publishes that wait for room in a queue of their own node."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p import QueueFullError, QueueLimits, QueueNotFoundError, QueueOptions
from dep2p.errors import MessageTooLargeError
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.wire.frames import WireMessage
from tests.node.queues.nodes import queue_sides


class Jobs:
    """A queue without a consumer. Each message is a key of one letter, or `-` for none, and a number."""

    def __init__(self, nursery, queues):
        self.nursery, self.queues = nursery, queues

    async def publish(self, *bodies, timeout_s=None):
        messages = [WireMessage(encode_options(key=each[0].strip("-")), each.encode()) for each in bodies]
        await self.queues.publish_batch("jobs", messages, timeout_s)

    async def start(self, *bodies):
        self.nursery.start_soon(self.publish, *bodies)
        await wait_all_tasks_blocked()

    async def consume(self, count):
        got = []
        async with self.queues.consume("jobs", "c", max_in_flight=1) as jobs:
            while len(got) < count:
                got.append((job := await anext(jobs)).body.decode())
                await job.finish()
        return got


@asynccontextmanager
async def jobs_with(**options):
    async with queue_sides(1) as [side], trio.open_nursery() as nursery:
        await side.queues.create("jobs", QueueOptions(**options))
        await side.queues.create_channel("jobs", "c")
        with trio.fail_after(600):
            yield Jobs(nursery, side.queues)
        nursery.cancel_scope.cancel()


async def test_a_waiting_batch_holds_back_each_of_its_keys_and_no_other(autojump_clock):
    async with jobs_with(items_max=4) as jobs:
        await jobs.publish("a0", "b0")
        await jobs.start("a1", "b1", "c1")
        await jobs.start("b2", "d2")
        await jobs.start("d3")
        await jobs.start("c4")
        await jobs.publish("e5", timeout_s=0)
        with pytest.raises(QueueFullError, match="same key"):
            await jobs.publish("a6", timeout_s=0)
        got = await jobs.consume(10)
        assert got[:6] == ["a0", "b0", "e5", "a1", "b1", "c1"]
        assert [each for each in got if each[0] == "d"] == ["d2", "d3"]


async def test_a_call_behind_a_waiting_one_still_gets_an_answer_that_needs_no_room(autojump_clock):
    async with jobs_with(items_max=1, message_bytes_max=100) as jobs:
        await jobs.queues.publish_once("jobs", b"a0", "once", key="a")
        await jobs.start("a1")
        assert (await jobs.queues.publish_once("jobs", b"a0", "once", key="a")).already
        with pytest.raises(MessageTooLargeError):
            await jobs.publish("a" * 101)
        with pytest.raises(QueueFullError):
            await jobs.publish("a2", "a3")


async def test_a_call_that_gives_up_lets_the_next_of_its_key_go(autojump_clock):
    async with jobs_with(items_max=3) as jobs:
        await jobs.publish("a0", "a1")

        async def give_up():
            with pytest.raises(QueueFullError):
                await jobs.publish("a2", "a3", timeout_s=5)

        jobs.nursery.start_soon(give_up)
        await wait_all_tasks_blocked()
        await jobs.publish("a4", timeout_s=6)
        assert await jobs.consume(3) == ["a0", "a1", "a4"]


async def test_calls_keep_their_order_at_a_rate_limit(autojump_clock):
    async with jobs_with() as jobs:
        await jobs.queues.set_limits("jobs", QueueLimits(publish_per_s=5))
        for body in (bodies := [f"a{number}" for number in range(30)]):
            await jobs.start(body)
        await trio.sleep(10)
        assert [each.body.decode() for each in await jobs.queues.peek("jobs", "c", count=30)] == bodies


async def test_deleting_the_queue_ends_the_waits(autojump_clock):
    async with jobs_with(items_max=1) as jobs:
        await jobs.publish("a0")
        jobs.nursery.start_soon(jobs.queues.delete, "jobs")
        with pytest.raises(QueueNotFoundError):
            await jobs.publish("a1")


@pytest.mark.parametrize("bound", [{"items_max": 2}, {"bytes_max": 1_024, "message_bytes_max": 1_024}])
@pytest.mark.parametrize("keys", ["-", "a", "abcdefghijklmnopqrstuvwxyz"])
async def test_the_attempts_grow_only_with_the_number_of_waiting_calls(autojump_clock, monkeypatch, bound, keys):
    attempts, publish, count = [], Queue.publish, 200

    def counted(*arguments, **options):
        attempts.append(None)
        return publish(*arguments, **options)

    monkeypatch.setattr(Queue, "publish", counted)
    async with jobs_with(**bound) as jobs:
        for body in (bodies := [f"{keys[number % len(keys)]}{number:400}" for number in range(count)]):
            await jobs.start(body)
        assert await jobs.consume(count) == bodies
    assert len(attempts) < 40 * count
