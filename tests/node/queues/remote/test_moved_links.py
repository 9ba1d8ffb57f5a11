"""A second connection takes over while publishes are under way on the first."""

from collections.abc import Callable
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from tests.node.queues.nodes import exported, queue_sides


@pytest.mark.parametrize("is_dead", [False, True])
async def test_no_publish_overtakes_one_on_the_old_link(autojump_clock: MockClock, is_dead: bool) -> None:
    async with queue_sides() as (broker, side):
        queues = side.at(broker)
        await queues.create("jobs")
        [old] = side.host.connections(broker.peer)
        with patch.object(side.host, "connections", return_value=[]):
            new = await side.host.dial(broker.peer)
        await trio.sleep(5)
        late: list[Callable[[], None]] = []

        def delay(deliver: Callable[[], None], _size_bytes: int = 0) -> None:
            late.append(deliver)

        async with trio.open_nursery() as nursery:
            with patch.object(old, "post", delay):
                for body, used in ((b"first", old), (b"second", new)):
                    old.is_superseded, new.is_superseded = used is new, used is old
                    nursery.start_soon(queues.publish, "jobs", body)
                    await trio.sleep(0.5)
            if is_dead:
                old.abort("it is silent")
            else:
                for deliver in late:
                    deliver()
        assert side.count("links_moved") == 1
        assert [each.body for each in await exported(broker.queues, "jobs")] == [b"first", b"second"]
