"""Options at and beyond the bounds of their fields work, and stores that hold such options open."""

import math
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Identity, Node, QueueOptions, QueueSettings
from dep2p.protocols.queues.options import compact_options
from dep2p.testing import MemoryNetwork, open_nodes

LARGEST = 2**64 - 1
ODD_OPTIONS = [
    ("bytes_max", 2**64, LARGEST),
    ("max_attempts", 10**400, LARGEST),
    ("items_max", 1e6, 1_000_000),
    ("items_max", math.inf, LARGEST),
    ("dead_letters", 1, True),
    ("ttl_s", 2.0**53, 1e11),
    ("msg_timeout_max_s", 2**70, 1e11),
]
odd_options = pytest.mark.parametrize(("name", "given", "expected"), ODD_OPTIONS, ids=lambda each: str(each)[:20])


@pytest.fixture
def start(autojump_clock, tmp_path):
    identity = Identity.generate()

    @asynccontextmanager
    async def started(**options):
        host = MemoryNetwork().host(identity)
        async with Node.open(host=host, identity=identity, data_dir=tmp_path, **options) as node:
            yield node.queues

    return started


@odd_options
async def test_a_default_counts_as_the_nearest_value_that_can_be_stored(start, name, given, expected):
    for _ in range(2):
        async with start(queues=QueueSettings(defaults=QueueOptions(**{name: given}))) as queues:
            await (await queues.create("jobs")).publish(b"job")
            found = getattr((await queues.info("jobs")).options, name)
            assert (found, type(found)) == (expected, type(expected))


@odd_options
async def test_a_store_opens_with_an_option_as_earlier_releases_wrote_it(start, monkeypatch, name, given, expected):
    with monkeypatch.context() as patch:
        as_given = lambda options: compact_options(options) | {name: given}  # noqa: E731
        patch.setattr("dep2p.protocols.queues.registry.codec.compact_options", as_given)
        async with start() as queues:
            for queue in ("first", "second"):
                await (await queues.create(queue)).publish(b"kept")
    async with start() as queues:
        for queue in ("first", "second"):
            assert getattr((await queues.info(queue)).options, name) == expected
            assert [each.body for each in await queues.peek(queue)] == [b"kept"]


async def test_another_member_consumes_and_touches_with_a_timeout_of_years(autojump_clock):
    async with open_nodes(2) as (host, worker):
        queue = await host.queues.of().create("jobs", {"msg_timeout_s": 1e9, "msg_timeout_max_s": 1e10})
        await queue.publish(b"job")
        with trio.fail_after(5):
            async with worker.queues.at(host.peer_id).consume("jobs", "work") as messages:
                message = await anext(messages)
                await message.touch()
                await message.finish(durable=True)
        assert message.attempts == 1
