"""Simple consumers of an exclusive channel: the order of each key without a subscription."""

from collections import defaultdict
from random import Random

import pytest
import trio
import trio.testing

from dep2p.errors import QueueExistsError
from dep2p.protocols.queues.admin import ReceivedMessage
from tests.node.queues.nodes import queue_sides

Clock = trio.testing.MockClock


async def test_a_lost_answer_is_asked_again_and_holds_its_key(autojump_clock: Clock) -> None:
    async with queue_sides() as [broker, member]:
        jobs = await broker.queues.create("jobs", {"order": "strict"})
        await jobs.publish_many([b"1", b"2"], key="a")
        calls = member.at(broker).simple_consumer("jobs", "c")
        (first,) = await calls.receive(exclusive=True, attempt_id="x")
        assert await jobs.simple_consumer("c").receive(exclusive=True) == []
        assert [each.handle for each in await calls.receive(exclusive=True, attempt_id="x")] == [first.handle]
        await calls.ack(first)
        assert [each.body for each in await calls.receive(exclusive=True)] == [b"2"]


async def test_calls_and_subscriptions_take_turns_on_a_channel(autojump_clock: Clock) -> None:
    async with queue_sides(1) as [broker]:
        jobs = await broker.queues.create("jobs", {"order": "strict"})
        await jobs.publish_many([b"1", b"2"], key="a")
        calls = jobs.simple_consumer("c")
        (first,) = await calls.receive(exclusive=True)
        with pytest.raises(QueueExistsError, match="--fifo"):
            await calls.receive()
        async with jobs.consume("c", exclusive=True) as messages:
            with trio.move_on_after(10):
                raise AssertionError(f"{await anext(messages)} came while the one before was out")
            with pytest.raises(QueueExistsError, match="subscribed"):
                await calls.receive(exclusive=True)
            await calls.ack(first)
            assert (await anext(messages)).body == b"2"
        await broker.queues.create_channel("jobs", "shared")
        with pytest.raises(QueueExistsError, match="not exclusive"):
            await jobs.simple_consumer("shared").receive(exclusive=True)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_distributed", [False, True])
async def test_keys_keep_their_order_over_an_expansion_and_callers_that_forget(
    autojump_clock: Clock, is_distributed: bool
) -> None:
    rng = Random(1)
    done: dict[str, list[int]] = defaultdict(list)
    async with queue_sides(3) as [broker, one, two]:
        options: dict[str, str | int] = {"order": "strict", "partitions": 2, "max_attempts": 0}
        await broker.queues.create("jobs", options, nodes=["self", one.peer] if is_distributed else ())
        for number in range(8):
            if number == 4:
                await broker.queues.expand("jobs", 4)
            for key in "abcdefgh":
                await broker.queues.publish("jobs", b"%d" % number, key=key)
        callers = [side.at(broker).simple_consumer("jobs", "c") for side in (one, two)]
        with trio.fail_after(600):
            while sum(map(len, done.values())) < 64:
                calls = rng.choice(callers)
                received: list[ReceivedMessage] = await calls.receive(4, wait_s=1, invisible_s=5, exclusive=True)
                for message in received:
                    assert int(message.body) == len(done[message.key])
                    if rng.random() < 0.8:
                        await calls.ack(message)
                        done[message.key].append(int(message.body))
