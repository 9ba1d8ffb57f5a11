"""A result has left the consumer's process when its call returns."""

import pytest
import trio

from tests.node.queues.nodes import queue_sides


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("verb", ["finish", "requeue", "release", "reject", "finish_buffered"])
async def test_a_result_is_written_in_the_step_of_its_call_unless_it_is_buffered(autojump_clock, verb, exclusive):
    async with queue_sides() as (broker, side):
        queue = await side.at(broker).create("jobs")
        await queue.publish(b"a", key="k")
        async with queue.consume("w", exclusive=exclusive) as messages:
            message = await anext(messages)
            await trio.sleep(0.1)
            (connection,) = side.host.connections()
            posted, post = [], connection.post
            connection.post = lambda *args: posted.append(trio.lowlevel.current_task()) or post(*args)
            await getattr(message, verb)()
            await trio.sleep(0.1)
            assert (posted[0] is trio.lowlevel.current_task()) == (verb != "finish_buffered")
