"""Publishes of several callers travel in one batch, and a refusal fails only the caller that caused it."""

import pytest
import trio

from dep2p.errors import Dep2pError, MessageTooLargeError, ProtocolError
from tests.node.queues.nodes import exported, queue_sides


@pytest.mark.parametrize("key", ["", "k"])
@pytest.mark.parametrize(
    ("body", "options", "error"), [(b"x" * 101, {}, MessageTooLargeError), (b"x", {"delay_s": 61}, ProtocolError)]
)
async def test_an_invalid_publish_fails_alone(autojump_clock, key, body, options, error):
    bodies, ids, errors = [], {}, []

    async def publish():
        number = len(bodies)
        bodies.append(b"%d" % number)
        try:
            if number in (3, 17):
                await queues.publish("jobs", body, key=key, **options)
            else:
                ids[bodies[number]] = await queues.publish("jobs", bodies[number], key=key)
        except Dep2pError as raised:
            errors.append((number, type(raised)))

    async with queue_sides() as (broker, side):
        queues = side.at(broker)
        await queues.create("jobs", {"message_bytes_max": 100, "defer_max_s": 60})
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(publish)
        assert sorted(errors) == [(3, error), (17, error)]
        stored = await exported(broker.queues, "jobs")
        assert sorted((each.body, each.id) for each in stored) == sorted(ids.items())
        if key:
            assert [each.body for each in stored] == [each for each in bodies if each in ids]


async def test_more_callers_than_the_queue_holds_all_get_their_turn(autojump_clock):
    async with queue_sides() as (broker, side), trio.open_nursery() as nursery:
        queues = side.at(broker)
        await queues.create("jobs", {"items_max": 4})
        async with broker.queues.consume("jobs", "c") as messages:
            for number in range(20):
                nursery.start_soon(queues.publish, "jobs", bytes([number]))
            found = []
            async for message in messages:
                found.append(message.body[0])
                await message.finish()
                if len(found) == 20:
                    break
        assert sorted(found) == list(range(20))
