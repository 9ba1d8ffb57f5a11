"""A subscription group's backlog of reliable messages goes to workers that start later."""

import pytest
import trio

from dep2p.node.delivery.jobs.moves import JobMoves
from tests.node.history.capture.capture_setup import fleet
from tests.node.history.capture.clients_setup import two_clients


async def work(jobs, done):
    async for job in jobs:
        done.append(int(job.body))
        await trio.sleep(1)


async def shares(author, first, later, tasks=1):
    """Return the jobs that each worker did, once all 40 receipts are good."""
    done = [[] for _ in (first, *later)]

    async def worker(member, its):
        async with member.subscribe("jobs", group="g") as jobs, trio.open_nursery() as own:
            for _ in range(tasks):
                own.start_soon(work, jobs, its)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker, first, done[0])
        await trio.sleep(5)
        published = [await author.publish_reliably("jobs", b"%d" % number) for number in range(40)]
        for member, its in zip(later, done[1:], strict=True):
            nursery.start_soon(worker, member, its)
        for each in published:
            await each.wait()
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert sorted(number for its in done for number in its) == list(range(40))
    return done


@pytest.mark.parametrize(("first", "later"), [(1, 1), (1, 0), (0, 1)])
async def test_two_programs_do_half_each(autojump_clock, first, later):
    async with two_clients() as members:
        assert min(map(len, await shares(members[0], members[first], [members[later]]))) >= 17


async def test_three_members_do_a_third_each(autojump_clock):
    async with fleet(4) as (author, first, *later):
        assert min(map(len, await shares(author, first, later))) >= 10


async def test_each_task_of_one_subscription_gets_a_job(autojump_clock):
    async with fleet(2) as (author, worker):
        with trio.fail_after(30):
            await shares(author, worker, [], tasks=4)


async def test_jobs_stay_in_their_order_if_the_author_does_not_answer(autojump_clock, monkeypatch):
    async def hang(*_):
        await trio.sleep_forever()

    monkeypatch.setattr(JobMoves, "take_back", hang)
    async with fleet() as (author, first, later):
        assert await shares(author, first, [later]) == [list(range(40)), []]
