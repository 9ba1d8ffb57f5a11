"""A subscription group runs each plain job once, also with many leaves, and its readers dial few others."""

from collections import Counter
from itertools import combinations

import pytest
import trio

from dep2p import Node
from dep2p.client import Client
from dep2p.host.interface import PeerConnected
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import ANSWER_MAX, GROUP_LEAVES_MAX
from tests.node.pubsub.star import each_once, open_star


async def check_jobs(star, runs):
    runs.clear()
    for number in range(30):
        await star.hub.publish("jobs", b"%d" % number)
    await trio.sleep(3)
    assert runs == each_once(30)


@pytest.mark.long_except("36-False")
@pytest.mark.parametrize(("leaves", "is_governed"), [(ANSWER_MAX + 4, False), (80, False), (GROUP_LEAVES_MAX, True)])
async def test_a_group_of_more_leaves_than_a_usual_answer_names_runs_each_job_once(autojump_clock, leaves, is_governed):
    async with open_star(is_governed=is_governed) as star:
        runs, nodes = Counter(), [await star.add(leaf=True) for _ in range(leaves)]
        async with trio.open_nursery() as starting:
            for node in nodes:
                starting.start_soon(lambda node=node: star.read(node, "jobs", runs, group="workers"))
        await trio.sleep(15)
        await check_jobs(star, runs)


@pytest.mark.parametrize("leaf", [True, False])
async def test_a_full_group_with_leaves_refuses_a_further_worker_until_one_has_left(autojump_clock, monkeypatch, leaf):
    monkeypatch.setattr("dep2p.node.pubsub.topic_groups.GROUP_LEAVES_MAX", 3)
    async with open_star() as star:
        runs, (leaving, *staying) = Counter(), [await star.add(leaf=True) for _ in range(3)]
        for node in staying:
            await star.read(node, "jobs", runs, group="workers")
        async with leaving.subscribe("jobs", group="workers"):
            await trio.sleep(10)
            late = await star.add(leaf=leaf)
            await trio.sleep(0 if leaf else 5)
            with pytest.raises(ValueError, match="has 3 members already"):
                async with late.subscribe("jobs", group="workers"):
                    pass
        await trio.sleep(10)
        await check_jobs(star, runs)
        await star.read(late, "jobs", runs, group="workers")
        await trio.sleep(10)
        await check_jobs(star, runs)


async def test_a_client_is_told_why_a_full_group_refuses_it(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.topic_groups.GROUP_LEAVES_MAX", 1)
    async with open_star() as star:
        await star.read(await star.add(leaf=True), "jobs", group="workers")
        await trio.sleep(10)
        host = star.network.host()
        async with Client.embedded(star.realm, host=host, identity=host.identity, leaf=True) as client:
            with pytest.raises(ValueError, match="the limit if any is a leaf"):
                async with client.subscribe("jobs", group="workers"):
                    pass


async def test_a_leaf_reports_a_group_that_has_outgrown_its_answer(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.topic_groups.GROUP_ANSWER_MAX", 2)
    async with open_star() as star:
        for is_reported in (False, True):
            await star.read(leaf := await star.add(leaf=True), "jobs", group="workers")
            await trio.sleep(12)
            assert any(name.endswith("group_readers_beyond_answer") for name in leaf.counters()) == is_reported


async def test_a_group_of_full_members_has_no_such_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.topic_groups.GROUP_LEAVES_MAX", 2)
    async with open_star() as star:
        runs = Counter()
        for _ in range(3):
            await star.read(await star.add(), "jobs", runs, group="workers")
            await trio.sleep(6)
        await check_jobs(star, runs)


async def test_workers_behind_routers_share_jobs_soon_after_they_start(autojump_clock):
    async with open_star() as star:
        runs, hosts = Counter(), [star.network.host() for _ in range(3)]
        for one, other in combinations(hosts, 2):
            star.network.partition(one.peer_id, other.peer_id, direct_only=True)
        for host in hosts:
            await star.read(await star.add(host), "jobs", runs, group="workers")
        await trio.sleep(12)
        await check_jobs(star, runs)


async def test_a_restarting_worker_dials_only_the_readers_that_no_hub_has_reported(autojump_clock, tmp_path):
    async with open_star() as star:
        for _ in range(13):
            await star.read(await star.add(), "jobs", group="workers")
        await trio.sleep(20)
        identity = None
        for _ in range(2):
            host, events = star.network.host(identity), []
            identity = host.identity
            host.subscribe(events.append)
            opening = Node.open(star.realm, host=host, identity=identity, data_dir=tmp_path)
            async with opening as node, node.subscribe("jobs", group="workers"):
                await trio.sleep(10)
            host.kill()  # otherwise two hosts have its identity, and the others keep their links to the old one
        assert (
            0 < [each.connection.direction for each in events if isinstance(each, PeerConnected)].count("outbound") < 9
        )


async def test_a_restarting_worker_dials_no_reader_before_its_first_hub_has_reported(
    autojump_clock, tmp_path, monkeypatch
):
    connect, dialed = Membership.connect, []

    async def noted(membership, peer, **options):
        if trio.lowlevel.current_task().name.endswith("TopicGroups.run"):
            dialed.append(peer)
        return await connect(membership, peer, **options)

    async with open_star() as star:
        for _ in range(6):
            await star.read(await star.add(), "jobs", group="workers")
        await trio.sleep(20)
        identity = None
        for _ in range(2):
            host = star.network.host(identity)
            identity = host.identity
            opening = Node.open(star.realm, host=host, identity=identity, data_dir=tmp_path)
            async with opening as node, node.subscribe("jobs", group="workers"):
                await trio.sleep(10)
                assert list(node.pubsub().joined.groups.stats().values()) == [7]
            host.kill()
            monkeypatch.setattr(Membership, "connect", noted)
        assert dialed == []


async def test_a_leaf_joins_a_group_soon_although_its_hub_is_silent(autojump_clock):
    async with open_star() as star:
        leaf = await star.add(leaf=True)
        await trio.sleep(15)
        star.network.partition(star.hub.peer_id, leaf.peer_id)
        with trio.fail_after(3):
            async with leaf.subscribe("jobs", group="workers"):
                pass


async def test_the_answer_about_a_group_has_a_limit_of_its_own(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.realm.lookups.ANSWER_MAX", 2)
    monkeypatch.setattr("dep2p.protocols.realm.lookups.GROUP_ANSWER_MAX", 3)
    async with open_star() as star:
        for _ in range(4):
            await star.read(leaf := await star.add(leaf=True), "jobs", group="workers")
        await trio.sleep(10)
        assert await leaf.membership().look_up(MemberQuery("group", "jobs", "workers")) == 3
