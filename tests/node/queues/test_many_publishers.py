"""Hundreds of tasks publish to one member at once, so that batches leave before all callers have had their step."""

import trio
from trio.testing import MockClock

from tests.node.queues.distributed.distributed_setup import cluster
from tests.node.queues.nodes import exported


async def test_each_caller_gets_the_id_of_its_own_message_once_over_a_restart(autojump_clock: MockClock) -> None:
    async with cluster(2) as nodes:
        queues = nodes.sides[1].at(nodes.sides[0])
        await queues.create("jobs")
        ids: dict[bytes, str] = {}
        halfway = trio.Event()

        async def publish(task: int) -> None:
            for turn in range(4):
                body = b"%d %d" % (task, turn)
                ids[body] = await queues.publish("jobs", body, timeout_s=300)
                if turn == 1:
                    halfway.set()

        async with trio.open_nursery() as nursery:
            for task in range(200):
                nursery.start_soon(publish, task)
            await halfway.wait()
            await nodes.kill(0)
            await nodes.restart(0)
        stored = await exported(nodes.sides[0].queues, "jobs")
        assert sorted((each.body, each.id) for each in stored) == sorted(ids.items())
