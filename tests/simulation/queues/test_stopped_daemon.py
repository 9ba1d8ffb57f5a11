"""A daemon stops cleanly while its program runs a job of an exclusive channel, and another member's worker waits."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.daemon.api.resources.queue_consumers import ConsumerTable
from dep2p.protocols.queues.options import QueueOptions
from tests.client.queues.endless_command import EndlessCommand
from tests.simulation.fleet import Fleet
from tests.simulation.history import History
from tests.simulation.plan import Plan
from tests.simulation.virtual import run_in_world

BUSY, OTHER = 0, 1


@asynccontextmanager
async def in_a_loop(queues):
    async with queues.consume("jobs", "c", exclusive=True) as jobs:
        yield await anext(jobs)


@asynccontextmanager
async def in_a_task(queues):
    """The loop waits for its next job meanwhile, and so sends no keepalives."""
    async with queues.consume("jobs", "c", exclusive=True, max_in_flight=2) as jobs, trio.open_nursery() as nursery:
        job = await anext(jobs)
        nursery.start_soon(jobs.__anext__)
        yield job
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def in_a_handler(queues):
    has_begun = trio.Event()

    async def handle(_job):
        has_begun.set()
        await trio.sleep_forever()

    async with queues.consumer("jobs", "c", handle, mode="fifo", drain_timeout_s=0):
        await has_begun.wait()
        yield None


@asynccontextmanager
async def in_a_command(queues):
    async with queues.consume("jobs", "c", exclusive=True) as jobs, trio.open_nursery() as nursery:
        worker = EndlessCommand(jobs)
        nursery.start_soon(worker.work)
        await worker.began.wait()
        yield None
        nursery.cancel_scope.cancel()


def seconds_until_the_other_begins(
    *, broker, working=in_a_loop, is_back=True, is_distributed=False, finishes_after_s=None
):
    """Count from the start of the stop."""
    history, found = History(Plan(seed=2, machines=3, hubs=3), None), []

    async def day(world):
        fleet = Fleet(world, history)
        for number in range(3):
            await fleet.install(number)
            async with fleet.client(number) as client:
                await client.join_realm(*await fleet.invite(number))
            await trio.sleep(5)
        async with fleet.client(broker) as owner, fleet.client(BUSY) as one, fleet.client(OTHER) as other:
            nodes = [fleet.peers[broker]] if is_distributed else []
            jobs = await owner.queues.of().create("jobs", QueueOptions(order="strict"), nodes=nodes)
            for body in (b"1", b"2"):
                await jobs.publish(body, key="k")
            ours, theirs = (each.queues.of().at(fleet.peers[broker]) for each in (one, other))
            async with working(ours) as job:
                async with theirs.consume("jobs", "c", exclusive=True) as waiting, trio.open_nursery() as nursery:

                    async def restart():
                        await world.stop_node(BUSY, kill=False)
                        if is_back:
                            await world.start_node(BUSY)

                    await trio.sleep(2)
                    began_s = trio.current_time()
                    nursery.start_soon(restart)
                    if finishes_after_s is not None:
                        await trio.sleep(finishes_after_s)
                        await job.finish()
                    with trio.fail_after(120):
                        await anext(waiting)
                    found.append(trio.current_time() - began_s)

    run_in_world(day, history)
    return found[0]


@pytest.mark.parametrize(("broker", "is_distributed"), [(BUSY, False), (2, False), (2, True)])
def test_a_busy_loop_keeps_its_key_for_about_a_lease(broker, is_distributed):
    waited_s = seconds_until_the_other_begins(broker=broker, is_distributed=is_distributed)
    assert waited_s == pytest.approx(QueueOptions().lease_s + 5, abs=10)


def test_a_loop_that_finishes_during_the_stop_gives_its_key_up_at_once():
    assert seconds_until_the_other_begins(broker=2, finishes_after_s=1) < 5


def test_a_loop_that_finishes_later_in_a_long_drain_gives_its_key_up_with_the_stop(monkeypatch):
    wind_down = ConsumerTable.wind_down

    async def in_a_long_drain(self, timeout_s):
        await wind_down(self, timeout_s)
        await trio.sleep(4)

    monkeypatch.setattr(ConsumerTable, "wind_down", in_a_long_drain)
    assert seconds_until_the_other_begins(broker=2, is_back=False, finishes_after_s=6) < 10


@pytest.mark.parametrize("working", [in_a_handler, in_a_command, in_a_task])
def test_any_worker_with_an_unsettled_job_keeps_its_key_since_that_job_may_run_on(working):
    waited_s = seconds_until_the_other_begins(broker=2, working=working, is_back=False)
    assert waited_s == pytest.approx(QueueOptions().lease_s + 5, abs=10)
