"""A queue that holds nothing without a channel answers its publishers all the same."""

import pytest
from trio.testing import MockClock

from dep2p.protocols.queues.names import parse_message_id
from tests.node.queues.nodes import exported, queue_sides


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_dropped_message_has_the_number_0(autojump_clock: MockClock, is_remote: bool) -> None:
    async with queue_sides() as (broker, side):
        queues = side.at(broker) if is_remote else broker.queues
        await queues.create("jobs", options={"hold_without_channel": False})
        assert parse_message_id(await queues.publish("jobs", b"a"))[1] == 0
        assert not await exported(broker.queues, "jobs")
