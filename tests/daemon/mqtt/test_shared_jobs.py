"""Workers take jobs as they have room, and a crash loses none."""

import pytest
import trio

from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.shared_jobs_setup import JOBS, SHARE, publish_natively
from tests.daemon.mqtt.sites_setup import isolate, publish_all
from tests.daemon.mqtt.world import PERSISTENT, open_sites


@pytest.mark.long_except("0-0-1")
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(("stuck_at", "new_at"), [(0, 0), (0, 1), (1, 0), (1, 1)])
async def test_a_new_worker_takes_the_backlog_of_a_stuck_one(autojump_clock, qos, stuck_at, new_at):
    async with open_sites(2) as sites:
        stuck = await sites[stuck_at].subscriber(SHARE)
        await publish_all(await sites[0].connect(), "jobs", qos, JOBS)
        assert await stuck.payloads(ack=False) == JOBS[:32]
        assert sorted(await (await sites[new_at].subscriber(SHARE)).payloads(), key=int) == JOBS[32:]


@pytest.mark.long_except("0-0")
@pytest.mark.parametrize(("stuck_at", "new_at"), [(0, 0), (0, 1), (1, 0), (1, 1)])
async def test_the_jobs_of_a_clean_session_outlive_its_site(autojump_clock, stuck_at, new_at):
    async with open_sites(2) as sites:
        stuck = await sites[stuck_at].subscriber("earlier")
        await stuck.publish("earlier", b"not stored", 1)
        await stuck.subscribe(SHARE)
        await publish_all(await sites[0].connect(), "jobs", 1, JOBS)
        for _ in range(2):
            await trio.sleep(10)
            await sites[stuck_at].restart()
        assert sorted(await (await sites[new_at].subscriber(SHARE)).payloads(wait_s=10), key=int) == JOBS


async def test_jobs_wait_when_a_site_closes_its_workers_before_it_stops(autojump_clock):
    async with open_sites(2) as (here, there):
        worker = await there.subscriber(SHARE)
        await publish_all(await here.connect(), "jobs", 1, JOBS)
        await trio.sleep(10)
        await worker.drop()
        await trio.sleep(10)
        assert JOBS[-1] in await (await here.subscriber(SHARE)).payloads(wait_s=10)


async def test_jobs_end_with_their_subscription_and_are_counted(autojump_clock):
    async with open_sites() as (site,):
        worker = await site.subscriber(SHARE)
        await publish_all(await site.connect(), "jobs", 1, JOBS)
        await trio.sleep(1)
        await worker.drop()
        assert await (await site.subscriber(SHARE)).payloads() == []
        assert site.server.counts["messages_dropped_session_expired"] == len(JOBS)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_native", [False, True])
async def test_a_site_that_never_returns_takes_no_job_with_it(autojump_clock, is_native):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as (here, there):
        worker, done = await there.subscriber(SHARE), [b"done"] * 10
        await publish_all(await here.connect(), "jobs", 1, done)
        assert await worker.payloads(wait_s=5) == done
        await here.subscriber(SHARE)
        await (publish_natively(here.node, JOBS) if is_native else publish_all(await here.connect(), "jobs", 1, JOBS))
        await trio.sleep(10)
        isolate(network, there, [here])
        await here.restart()
        assert sorted(await (await here.subscriber(SHARE)).payloads(wait_s=60)) == sorted(JOBS)


async def test_a_programs_jobs_come_once_while_the_sites_disagree_about_their_workers(autojump_clock):
    async with open_sites(3, network=MemoryNetwork(latency_s=0.05)) as sites:
        *staying, leaving = [await each.subscriber(SHARE) for each in sites]
        await leaving.stream.aclose()
        await publish_natively(sites[0].node, JOBS[:60])
        assert sorted([job for each in staying for job in await each.payloads(wait_s=10)], key=int) == JOBS[:60]
        await trio.sleep(40)
        assert not any(each.server.site.broker.federation.election.copies.by_id for each in sites)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_a_job_that_two_sites_take_comes_once_if_one_passes_it_to_the_other(autojump_clock, order):
    async with open_sites(2) as sites:
        await sites[0].subscriber(SHARE)  # it acknowledges nothing, so its site passes further jobs on
        await publish_all(await sites[0].connect(), "jobs", 1, JOBS[:32])
        worker, got = await sites[1].subscriber(SHARE), []
        for at in order:
            broker, job = sites[at].server.site.broker, MqttMessage(b"jobs", b"job", 1)
            route = broker.dispatch.table.route(job.topic)
            broker.federation.election.to_own_groups(route, job, b"id", 0.0, gets_it=lambda _peer: False)
            got += await worker.payloads(wait_s=0.2)
        assert got == [b"job"]


async def test_a_site_that_was_cut_off_repeats_no_job_of_a_program(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        near, far = [await each.subscriber(SHARE) for each in sites]
        isolate(network, sites[1], sites)
        await publish_natively(sites[0].node, JOBS[:20])
        assert sorted(await near.payloads(wait_s=30), key=int) == JOBS[:20]
        network.heal()
        assert await far.payloads(wait_s=100) == []


@pytest.mark.long_except("2-nothing")
@pytest.mark.parametrize(
    ("count", "between"), [(2, "nothing"), (2, "leave"), (2, "stall"), (3, "nothing"), (3, "restart")]
)
async def test_a_worker_gets_a_will_in_each_outage_of_its_site(autojump_clock, count, between):
    network = MemoryNetwork()
    async with open_sites(count, network=network) as (lost, *sites):
        workers = [await each.subscriber(SHARE) for each in sites]
        await lost.subscriber("commands", will=("jobs", b"offline"), will_flags=8)  # it outlives the outages
        for _ in range(3):
            await trio.sleep(5)
            isolate(network, lost, sites)
            got = [job for each in workers for job in await each.payloads(wait_s=40, ack=between != "stall")]
            assert got == [b"offline"]
            if between == "leave":
                await workers[0].drop()
            network.heal()
            await trio.sleep(60)
            for each in sites if between == "restart" else ():
                await each.restart()
            if between in ("leave", "restart"):
                workers = [await each.subscriber(SHARE) for each in sites]


async def test_a_will_is_passed_to_the_same_site_in_each_outage(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (lost, near, far):
        await lost.subscriber("commands", will=("jobs", b"offline"), will_flags=8)
        for _ in range(2):
            stuck = await near.subscriber(SHARE)
            isolate(network, lost, [near, far])
            assert await stuck.payloads(wait_s=40, ack=False) == [b"offline"]
            worker = await far.subscriber(SHARE)
            await stuck.drop()
            assert await worker.payloads(wait_s=5) == [b"offline"]
            await worker.drop()
            network.heal()
            await trio.sleep(60)


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("text", ["jobs", SHARE])
async def test_a_replay_brings_what_a_full_backlog_has_refused(autojump_clock, monkeypatch, text, is_forgotten):
    if is_forgotten:
        monkeypatch.setattr("dep2p.daemon.mqtt.taken_messages._RECENT_MAX", 1)
        monkeypatch.setattr("dep2p.protocols.mqtt.job_copies._REFUSED_MAX", 1)
    jobs = [each * 30_000 for each in JOBS[:5]]
    async with open_sites(natives=1, backlog_bytes_max=65_536) as (site, node):
        await (await site.subscriber(text, "worker", **PERSISTENT)).drop()
        await publish_natively(node, jobs)
        await trio.sleep(5)
        assert await node.delivery().replay() == 2  # too early
        await trio.sleep(5)
        worker = await site.connect("worker", **PERSISTENT)
        assert await worker.payloads() == jobs[:3]
        assert await node.delivery().replay() == 2
        got = await worker.payloads(wait_s=5)
        assert (got, node.delivery().lost()) == (jobs[3:], [])


@pytest.mark.long_except("False-1")
@pytest.mark.parametrize("bound", [1, 100])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_replayed_job_is_not_left_to_a_site_that_takes_it_for_done(
    autojump_clock, monkeypatch, restarts, bound
):
    monkeypatch.setattr("dep2p.protocols.mqtt.job_copies._REFUSED_MAX", bound)
    monkeypatch.setattr("dep2p.protocols.mqtt.job_copies.JobCopies.has_room", lambda *_: True)
    jobs = [each.ljust(30_000) for each in JOBS[:40]]
    async with open_sites(2, natives=1, backlog_bytes_max=65_536) as (*sites, node):
        workers = [await each.subscriber(SHARE, f"worker{at}", **PERSISTENT) for at, each in enumerate(sites)]
        for each in jobs:
            await node.publish_reliably("jobs", each)
            await trio.sleep(2)
        done = [job for each in workers * 2 for job in await each.payloads(wait_s=40)]
        await workers[0].drop()
        if restarts:
            await sites[0].restart()
        assert node.delivery().lost()
        for lost in node.delivery().lost():
            await node.delivery().replay(lost.id)
            done += await workers[1].payloads(wait_s=5)
        assert sorted(map(int, done)) == list(range(len(jobs)))


async def test_finished_jobs_outlive_a_restart_while_no_other_site_has_workers(autojump_clock):
    async with open_sites(2) as (here, there):
        worker = await here.subscriber(SHARE)
        await (await there.subscriber(SHARE)).drop()
        await trio.sleep(0.1)
        await there.crash()
        await publish_natively(here.node, JOBS[:20])
        assert await worker.payloads(wait_s=5) == JOBS[:20]
        await here.restart()
        workers = [await here.subscriber(SHARE)]
        await there.start()
        workers.append(await there.subscriber(SHARE))
        assert [await each.payloads(wait_s=60) for each in workers] == [[], []]


async def test_a_site_that_returns_after_many_other_jobs_repeats_none(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.mqtt.job_ids._TAKEN_MAX", 10)
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (lost, here, other):
        stuck = await lost.subscriber(SHARE, "stuck", **PERSISTENT)
        await publish_all(await here.connect(), "jobs", 1, JOBS[:5])
        await trio.sleep(5)
        isolate(network, lost, [here, other])
        await stuck.drop()
        worker = await here.subscriber(SHARE)
        assert await worker.payloads(wait_s=60) == JOBS[:5]
        await publish_all(await other.connect(), "jobs", 1, JOBS[5:25])
        assert await worker.payloads(wait_s=5) == JOBS[5:25]
        network.heal()
        assert await worker.payloads(wait_s=100) == []
