"""A worker slows down to its link, so each job of a batch runs once, however large its result is."""

import math

import pytest
import trio

from dep2p.node.queues.remote import consumer
from dep2p.testing import MemoryNetwork, open_nodes, run_seeded
from tests.node.queues.distributed.distributed_setup import key_at
from tests.simulation.thin_links.team import in_team, photo, within


async def site_with_jobs(team, kbit, options=None, *, is_distributed=False):
    """Return a hub's queue, and the same queue as a site behind a thin link addresses it."""
    hub, site = await team.add(), await team.add()
    jobs = await hub.queues.of().create("jobs", options, nodes=[team.ids[hub]] * 2 * is_distributed)
    team.slow_down(site, kbit)
    return jobs, site.queues.at(team.ids[hub]).queue("jobs")


def rendering(runs, size_bytes, work_s=lambda _number: 0.01):
    async def render(number: int) -> bytes:
        runs.append(number)
        await trio.sleep(work_s(number))
        return photo(number, size_bytes)

    return render


@pytest.mark.parametrize(("mode", "is_distributed"), [("normal", False), ("fifo", False), ("normal", True)])
@in_team
async def test_results_cross_a_thin_link_once_and_at_its_rate(team, mode, is_distributed):
    jobs, afar = await site_with_jobs(team, 256, is_distributed=is_distributed)
    async with afar.consumer("workers", rendering(runs := [], 200_000), mode=mode):
        with trio.fail_after(1.2 * 24 * 200_000 / 32_000):
            assert await jobs.map(range(24)) == [photo(each, 200_000) for each in range(24)]
    assert sorted(runs) == list(range(24))


@pytest.mark.parametrize("mode", ["normal", "fifo"])
@in_team
async def test_a_result_may_take_longer_than_any_limit_and_holds_up_no_renewal(team, mode):
    jobs, afar = await site_with_jobs(team, 64, {"msg_timeout_s": 20.0, "msg_timeout_max_s": 60.0})
    render = rendering(runs := [], 600_000, lambda number: 50 if number == 2 else 1)
    async with afar.consumer("workers", render, mode=mode):
        assert await jobs.map(range(3)) == [photo(each, 600_000) for each in range(3)]
    assert sorted(runs) == [0, 1, 2]


@in_team
async def test_a_broker_that_takes_no_pieces_gets_one_result_at_a_time(team, monkeypatch):
    monkeypatch.setattr(consumer, "RESULT_PIECES", math.inf)
    jobs, afar = await site_with_jobs(team, 256)
    async with afar.consumer("workers", rendering(runs := [], 200_000)):
        assert await jobs.map(range(20)) == [photo(each, 200_000) for each in range(20)]
    assert sorted(runs) == list(range(20))


@in_team
async def test_a_submitter_behind_a_thin_link_gets_each_result_once(team):
    jobs, afar = await site_with_jobs(team, 64)
    async with jobs.consumer("workers", rendering([], 1_000_000)):
        with trio.fail_after(1.5 * 2 * 1_000_000 / 8_000):  # they travel as base64
            assert await afar.map(range(2)) == [photo(each, 1_000_000) for each in range(2)]


@in_team
async def test_a_worker_that_stops_first_sends_its_results(team):
    jobs, afar = await site_with_jobs(team, 64)
    async with jobs.submit_many(range(4)) as batch:
        async with afar.consumer("workers", rendering(runs := [], 200_000)):
            await within(10, lambda: len(runs) == 4)
        with trio.fail_after(5):
            assert len([job.result() async for job in batch]) == 4


@in_team
async def test_a_result_whose_link_breaks_arrives_whole_without_another_run(team):
    jobs, afar = await site_with_jobs(team, 64)
    async with afar.consumer("workers", rendering(runs := [], 200_000)), jobs.submit_many([7]) as batch:
        await trio.sleep(10)
        await team.cut_off(next(iter(team.ids)))
        await team.meet(*team.ids)
        assert [job.result() async for job in batch] == [photo(7, 200_000)]
    assert runs == [7]


def test_a_node_begins_no_job_while_a_megabyte_waits_for_its_link():
    async def main():
        network = MemoryNetwork()
        async with open_nodes(2, network=network) as (broker, worker):
            jobs, runs = await broker.queues.of().create("jobs"), []
            afar = worker.queues.of().queue("jobs")
            async with afar.consumer("workers", rendering(runs, 1_000_000), concurrency=1, cache_items=50) as working:
                network.bytes_per_s = 200_000
                async with jobs.submit_many(range(12)) as batch:
                    await trio.sleep(3)
                    assert len(runs) == 2 and working.statistics()["cached_bytes"] > 2_000_000
                    assert len([job.result() async for job in batch]) == len(runs) == 12

    run_seeded(main, seed=1)


@pytest.mark.parametrize(("latency_s", "size_bytes", "count", "limit_s"), [(0.3, 1_000, 600, 10), (1, 100_000, 10, 40)])
def test_a_far_worker_does_not_take_the_round_trip_for_a_thin_link(latency_s, size_bytes, count, limit_s):
    async def main():
        network = MemoryNetwork()
        async with open_nodes(2, network=network) as (broker, worker):
            jobs = await broker.queues.of().create("jobs")
            async with worker.queues.of().consumer("jobs", "workers", rendering([], size_bytes)):
                network.latency_s = latency_s
                with trio.fail_after(limit_s):
                    assert await jobs.map(range(count)) == [photo(each, size_bytes) for each in range(count)]

    run_seeded(main, seed=1)


@in_team
async def test_a_worker_on_a_thin_link_leaves_the_jobs_to_a_quicker_one(team):
    jobs, afar = await site_with_jobs(team, 64)
    async with afar.consumer("workers", rendering(runs := [], 4_000), concurrency=2), jobs.submit_many(range(200)):
        await trio.sleep(10)
        assert 10 < len(runs) < 30  # the link has carried 20


@pytest.mark.parametrize("mode", ["normal", "fifo"])
@in_team
async def test_the_results_for_a_silent_shard_stop_no_job_of_another(team, mode):
    hub, silent, site = [await team.add() for _ in range(3)]
    jobs = await hub.queues.of().create("jobs", nodes=[team.ids[hub], team.ids[silent]])
    route = await hub.queues.of().route("jobs")
    near, far = (key_at(route, team.ids[each])[0] for each in (hub, silent))
    render = rendering(runs := [], 1_048_571, lambda _number: 2)
    async with site.queues.at(team.ids[hub]).consumer("jobs", "workers", render, mode=mode):
        async with jobs.submit_many([0], key=far) as waiting:
            await within(10, lambda: runs)
            team.partition(team.ids[silent], team.ids[site])
            await trio.sleep(3)
            with trio.fail_after(8):
                assert await jobs.map([1], key=near) == [photo(1, 1_048_571)]
            team.heal()
            assert [job.result() async for job in waiting] == [photo(0, 1_048_571)]
    assert runs == [0, 1]
