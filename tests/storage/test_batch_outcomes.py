"""A batch keeps its outcomes through a restart of its broker, on every store that outlives one."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import RejectMessage
from dep2p.base.limits import Limits
from dep2p.identity import Identity
from dep2p.testing.memory import MemoryNetwork
from tests.node.queues.nodes import QueueSide
from tests.storage.conftest import DURABLE

NAMES = ("n" * 64, "N" * 64)
"""The longest, and equal to a server that ignores case."""


@asynccontextmanager
async def broker(store, identity):
    side = QueueSide(MemoryNetwork(), Limits(), store=store, identity=identity)
    async with trio.open_nursery() as nursery:
        await nursery.start(side.run)
        yield side
        nursery.cancel_scope.cancel()
    await side.engine.aclose()


def result_of(number):
    return bytes(1_000_000) if number == 7 else b"%d" % number


@pytest.mark.parametrize("stores", DURABLE, indirect=True)
async def test_outcomes_outlast_a_restart_and_leave_with_their_batch(stores):
    identity, runs, all_ran = Identity.generate(), [], trio.Event()
    batches = dict(zip(NAMES, (range(1_100), range(2_000, 2_003)), strict=True))

    async def work(number: int) -> bytes:
        runs.append(number)
        if len(runs) == 1_103:
            all_ran.set()
        if number == 3:
            raise RejectMessage("truncated")
        return result_of(number)

    async with broker(stores.one(), identity) as side:
        jobs = await side.queues.create("jobs")
        for name, numbers in batches.items():
            async with jobs.submit_many(numbers, name=name):
                pass
        async with jobs.consumer("workers", work):
            await all_ran.wait()
    async with broker(stores.one(), identity) as side:
        jobs = side.queues.queue("jobs")
        ids = next(iter(side.engine.registry.queues.values())).batches.rows_ids()
        for name, numbers in batches.items():
            async with jobs.submit_many(numbers, name=name) as batch:
                found = {numbers[job.index]: job.exception() or job.result() async for job in batch}
            assert name != NAMES[0] or "truncated" in str(found.pop(3))
            assert found == {each: result_of(each) for each in numbers if each != 3}
    store = stores.opened()
    assert [store.count_dead_letters(each) for each in ids] == [0, 0]
    assert not [key for key in store.load() if key.startswith("batch/")]
