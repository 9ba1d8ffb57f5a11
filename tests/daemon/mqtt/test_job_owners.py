"""A job goes to one site, and whoever gave it keeps a copy until a client has acknowledged it."""

import pytest
import trio

from dep2p.protocols.delivery.lanes import HELD_JOB_LANES
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.leaves_setup import hub_and_leaves
from tests.daemon.mqtt.shared_jobs_setup import JOBS, SHARE, publish_natively
from tests.daemon.mqtt.sites_setup import isolate, publish_all
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites
from tests.node.realm.rights.certificates import certify


def copies_at(node):
    return sum(each.backlog for each in node.delivery().log.lanes.values() if each.lane in HELD_JOB_LANES)


async def publish_at(site, jobs, qos):
    await (
        publish_natively(site.node, jobs) if qos == "native" else publish_all(await site.connect(), "jobs", qos, jobs)
    )


async def test_a_job_has_one_receipt_which_waits_for_no_client(autojump_clock):
    async with open_sites(3, natives=1) as (*sites, node):
        workers = [await each.subscriber(SHARE) for each in sites]
        published = await node.publish_reliably("jobs", b"job")
        with trio.fail_after(1):
            await published.wait()
            await node.delivery().flush()
        await trio.sleep(400)
        assert (len(published.receipts), copies_at(node), node.delivery().outbox()) == (1, 1, [])
        assert not any(each.server.site.broker.federation.election.copies.by_id for each in sites)
        assert [job for each in workers for job in await each.payloads()] == [b"job"]
        assert (copies_at(node), node.delivery().lost()) == (0, [])


@pytest.mark.long_except("1")
@pytest.mark.parametrize("qos", [0, 1, "native"])
async def test_a_site_gets_only_its_jobs_until_a_client_subscribes_to_all(autojump_clock, qos):
    async with open_sites(3) as (here, busy, idle):
        worker = await busy.subscriber(SHARE)
        await (await idle.subscriber(SHARE, "away", **PERSISTENT)).drop()
        await publish_at(here, JOBS[:10], qos)
        assert await worker.payloads() == JOBS[:10]
        assert not idle.node.delivery().counters().get("messages_handled")
        watcher = await idle.subscriber("jobs")
        await publish_at(here, [b"last"], qos)
        assert await watcher.payloads() == await worker.payloads() == [b"last"]


@pytest.mark.parametrize("name", ["g", SHARE])
async def test_a_group_of_programs_never_competes_with_a_shared_subscription(autojump_clock, name):
    async with open_sites(natives=1) as (site, node), site.node.subscribe("jobs", group=name) as program:
        worker = await site.subscriber(SHARE)
        await publish_natively(node, JOBS[:10])
        with trio.fail_after(5):
            assert await worker.payloads() == [(await anext(program)).body for _ in range(10)] == JOBS[:10]


@pytest.mark.long_except("2")
@pytest.mark.parametrize("qos", [1, 2, "native"])
async def test_only_the_unacknowledged_jobs_of_a_lost_site_move(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (here, lost, other):
        first = await lost.subscriber(SHARE)
        await publish_at(here, JOBS[:10], qos)
        assert await first.payloads() == JOBS[:10]
        await publish_at(here, JOBS[10:20], qos)
        await trio.sleep(1)
        isolate(network, lost, [here, other])
        second = await other.subscriber(SHARE)
        assert await second.payloads(wait_s=60) == ([] if qos == 2 else JOBS[10:20])
        assert copies_at(here.node) == (10 if qos == 2 else 0)


@pytest.mark.long_except("1")
@pytest.mark.parametrize("qos", [1, "native"])
async def test_a_leaf_moves_the_jobs_of_a_lost_leaf(autojump_clock, qos):
    network = MemoryNetwork()
    async with hub_and_leaves(2, network) as (hub, here, lost):
        await lost.subscriber(SHARE)
        await (await hub.subscriber(SHARE, "spare", **PERSISTENT)).drop()
        await publish_at(here, JOBS[:10], qos)
        await trio.sleep(5)
        assert copies_at(here.node) == 10
        isolate(network, lost, [hub, here])
        assert await (await hub.connect("spare", **PERSISTENT)).payloads(wait_s=90) == JOBS[:10]


async def test_a_returning_site_gets_only_the_jobs_that_a_leaf_has_not_moved(autojump_clock, tmp_path):
    network = MemoryNetwork()
    async with hub_and_leaves(2, network, folder=tmp_path) as (hub, here, lost):
        first = await lost.subscriber(SHARE)
        await trio.sleep(5)
        isolate(network, lost, [hub, here])
        await publish_natively(here.node, JOBS[:5])
        await publish_at(here, JOBS[5:10], 2)
        await trio.sleep(1)
        assert hub.node.delivery().counters()["parcels_stored"]
        second = await here.subscriber(SHARE)
        assert await second.payloads(wait_s=60) == JOBS[:5]
        network.heal()
        assert await first.payloads(wait_s=90) == JOBS[5:10]


async def test_the_jobs_of_a_site_that_never_returns_are_reported_if_they_must_not_move(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.jobs.moves.SITE_GONE_S", 60)
    network = MemoryNetwork()
    async with open_sites(2, network=network) as (here, lost):
        await lost.subscriber(SHARE)
        await publish_at(here, JOBS[:3], 2)
        await trio.sleep(1)
        isolate(network, lost, [here])
        assert await (await here.subscriber(SHARE)).payloads(wait_s=120) == []
        assert [each.count for each in here.node.losses.unacknowledged] == [3]


async def test_a_site_that_stops_for_long_repeats_and_strands_nothing(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (here, stopping, other):
        await stopping.subscriber(SHARE, "worker", **PERSISTENT)
        slow = await other.subscriber(SHARE, properties=b"\x21\0\4")
        await publish_natively(here.node, JOBS[:200])
        await trio.sleep(1)
        await stopping.server.stop()
        isolate(network, stopping, [here, other])
        assert sorted(await slow.payloads(wait_s=60), key=int) == JOBS[:200]
        await slow.drop()
        network.heal()
        await stopping.start()
        assert await (await stopping.connect("worker", **PERSISTENT)).payloads(wait_s=60) == []


async def test_a_programs_jobs_wait_for_their_time_to_live_while_all_workers_are_away(autojump_clock):
    async with open_sites(2, natives=1) as (*sites, node):
        for each in sites:
            await (await each.subscriber(SHARE, "worker", **PERSISTENT)).drop()
        for each in JOBS[:10]:
            await node.publish_reliably("jobs", each, ttl_s=60)
        await node.publish_reliably("jobs", b"brief", ttl_s=5)
        await trio.sleep(30)
        assert sorted(await (await sites[0].connect("worker", **PERSISTENT)).payloads(wait_s=5)) == JOBS[:10]
        assert not node.delivery().lost()


async def test_a_program_prefers_the_worker_that_finishes_its_jobs(autojump_clock):
    async with open_sites(2, natives=1) as (*sites, node):
        stuck, quick = [await each.subscriber(SHARE, properties=b"\x21\0\x20") for each in sites]
        for each in JOBS[:20]:
            await node.publish_reliably("jobs", each)
            await quick.payloads()
        assert len(await stuck.payloads()) <= 1


async def test_a_site_is_not_chosen_for_a_topic_that_it_keeps_local(autojump_clock):
    async with open_sites(natives=2, local_topics=("jobs",)) as (confining, host, node):
        async with Site(host).running() as site:
            await confining.subscriber("$share/g/#")
            worker = await site.subscriber("$share/g/#")
            await publish_natively(node, JOBS[:10])
            assert sorted(await worker.payloads(wait_s=10)) == JOBS[:10]


async def test_a_job_that_has_expired_at_a_lost_site_reaches_no_other_worker(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as (here, lost, other):
        await lost.subscriber("$share/g/a")
        writer = await here.connect()
        await writer.publish("a", b"old", 1, properties=b"\x02" + (5).to_bytes(4))
        await writer.publish("a", b"new", 1)
        await trio.sleep(1)
        isolate(network, lost, [here, other])
        assert await (await other.subscriber("$share/g/a")).payloads(wait_s=60) == [b"new"]


async def test_the_jobs_of_a_removed_site_are_reported_at_once_if_they_must_not_move(autojump_clock):
    async with open_sites(2) as (here, removed):
        await removed.subscriber(SHARE)
        await publish_at(here, JOBS[:3], 2)
        await trio.sleep(1)
        assert copies_at(here.node) == 3
        certify(removed.node, "removed", at=[here.node])
        await trio.sleep(5)
        assert copies_at(here.node) == 0
        assert [each.count for each in here.node.losses.unacknowledged] == [3]
