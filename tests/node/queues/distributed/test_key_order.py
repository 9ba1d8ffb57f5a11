"""Concurrent publishes of one key keep their order while their way to a distributed queue changes."""

import pytest
import trio

from dep2p import QueueFullError
from dep2p.node.queues.distributed.key_order import OrderedPublish
from tests.node.queues.distributed.distributed_setup import make
from tests.node.queues.nodes import queue_sides


@pytest.mark.parametrize("change", ["first use", "move", "expansion"])
async def test_concurrent_publishes_keep_their_order(autojump_clock, change):
    async with queue_sides(3) as [controller, other, publisher]:
        await make(controller.queues, [controller], 1)
        await controller.queues.create_channel("jobs", "c", exclusive=True)
        queues, started, got = publisher.at(controller), [], []

        async def publish():
            started.append(number := len(started))
            await queues.publish("jobs", b"%d" % number, key=f"k{number % 3}")

        async with trio.open_nursery() as nursery:
            for step in range(60):
                if step == 20 and change == "move":
                    partition = (await controller.queues.info("jobs")).shards[0].partition
                    nursery.start_soon(controller.queues.move, "jobs", partition, other.peer)
                elif step == 20 and change == "expansion":
                    nursery.start_soon(controller.queues.expand, "jobs", 4)
                for _ in range(3):
                    nursery.start_soon(publish)
                await trio.sleep(0.001 if step < 40 else 0.05)
        async with controller.queues.consume("jobs", "c", exclusive=True) as jobs:
            while len(got) < len(started):
                got.append(int((job := await anext(jobs)).body))
                await job.finish()
        for key in range(3):
            assert [each for each in got if each % 3 == key] == started[key::3]


async def test_calls_share_a_route_but_wait_for_a_refused_one_and_for_another_route(autojump_clock):
    lines = {}
    with OrderedPublish(lines, "ab") as first, OrderedPublish(lines, "b") as second:
        assert first.may_go(1) and not second.may_go(1)
        first.sent(1)
        assert second.may_go(1) and not second.may_go(2)
        second.sent(1)
        second.refused()
        assert not second.may_go(2)
        with OrderedPublish(lines, "a") as of_other_key, OrderedPublish(lines, "b") as third:
            assert of_other_key.may_go(1)
            with pytest.raises(QueueFullError):
                await third.wait_for_turn(1, trio.current_time() + 5)
    assert not lines
