"""A second result of a job settles nothing, and a late first one still raises or stands."""

from contextlib import suppress

import anyio
import pytest

from dep2p import NotInFlightError
from tests.kinds.sharing import rows
from tests.kinds.sharing.cell import NAME

pytestmark = pytest.mark.threads
IGNORED = "that result is ignored"


@pytest.mark.parametrize("opening", ["node", "embedded"])
@pytest.mark.parametrize("second", ["finish", "finish_buffered", "requeue", "release"])
def test_a_worker_that_settles_a_requeued_job_again_is_told_and_keeps_running(play, warned, opening, second):
    async def scenario(cell):
        jobs = await rows.job(cell)
        async with jobs.consume("workers", count=2) as messages:
            job = await anext(messages)
            await job.requeue()
            await anyio.sleep(0.3)
            await getattr(job, second)()
            again = await anext(messages)
            await again.finish(durable=True)
            assert again.attempts == 2

    play(opening, scenario)
    assert len(warned(IGNORED)) == 1


@pytest.mark.parametrize("opening", ["node", "embedded"])
def test_finishing_a_job_that_waits_in_its_queue_raises(play, warned, opening):
    async def scenario(cell):
        jobs = await rows.job(cell)
        async with jobs.consume("workers", count=1) as messages:
            job = await anext(messages)
            await job.requeue(1)
            with pytest.raises(NotInFlightError):
                await job.finish(durable=True)

    play(opening, scenario)
    assert not warned(IGNORED)


@pytest.mark.parametrize("result", ["finish", "reject"])
def test_the_result_of_a_pool_that_is_slower_than_its_timeout_ends_the_job(play, result):
    async def scenario(cell):
        async def work(job):
            await anyio.sleep(2.6)
            with suppress(NotInFlightError):
                await getattr(job, result)()

        jobs, runs = await cell.me.queues.create(NAME, {"msg_timeout_s": 2, "max_attempts": 0}), []
        await jobs.publish(0)
        async with jobs.consume("workers", max_in_flight=4) as messages:
            with anyio.move_on_after(14):
                async for job in messages:
                    runs.append(cell.start(work, job))
        assert len(runs) == 2

    play("embedded", scenario)
