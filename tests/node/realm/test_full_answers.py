"""A leaf finds what its hub's full answer leaves out. Most tests make answers small, so that few members fill them."""

from collections import Counter

import pytest
import trio

from tests.node.pubsub.star import each_once, open_star

SITES = 6


@pytest.fixture(autouse=True)
def small_answers(monkeypatch):
    for module in ("protocols.realm.lookups", "node.history.capture.service", "node.wiring.queue_copies"):
        monkeypatch.setattr(f"dep2p.{module}.ANSWER_MAX", 3)


async def add_sites(star):
    sites = [await star.add(leaf=True) for _ in range(SITES)]
    await trio.sleep(2)
    for number, site in enumerate(sites):
        await site.queues.of("farm").create(f"site{number}", {"capture": f"site{number}.>"})
        await trio.sleep(1)
        await site.publish(f"site{number}.temp", b"21.5", on_no_peers="ok")
    return sites


async def test_a_leaf_calls_the_one_worker_of_a_new_version(autojump_clock):
    async with open_star() as star:
        for version in "111112":
            worker = await star.add(leaf=True)

            @worker.on_request("resize", group="workers", version=version)
            async def resize(_request, version=version):
                return version.encode()

            await trio.sleep(1)
        caller = await star.add(leaf=True)
        await trio.sleep(3)
        assert await caller.request_any("resize", b"", version="2") == b"2"


@pytest.mark.parametrize("rest", [">", "temp"])
async def test_a_leaf_reads_the_history_of_every_site(autojump_clock, rest):
    async with open_star() as star:
        await add_sites(star)
        leaf = await star.add(leaf=True)
        await trio.sleep(3)
        read = [await star.read(leaf, f"site{number}.{rest}", since_s=3_600) for number in range(SITES)]
        await trio.sleep(3)
        assert read == [{b"21.5": 1}] * SITES


async def test_a_leaf_knows_a_copy_that_the_full_answer_leaves_out(autojump_clock):
    async with open_star() as star:
        sites = await add_sites(star)
        await sites[-1].queues.of("farm").create("spare", {"capture": "site0.>"})
        leaf = await star.add(leaf=True)
        await trio.sleep(10)
        await star.read(leaf, "site0.>", since_s=3_600)
        assert leaf.membership().member(sites[-1].peer_id) is not None


async def test_a_leaf_knows_the_second_host_of_a_capturing_queue(autojump_clock):
    async with open_star() as star:
        sites = await add_sites(star)
        await sites[-1].queues.at(sites[-1].peer_id).create("site0", {"capture": "site0.>"})
        await sites[0].queues.of("farm").create_channel("site0", "workers")
        leaf = await star.add(leaf=True)
        await trio.sleep(10)
        async with (await leaf.queues.find("site0")).consume("site0", "workers"):
            await trio.sleep(10)
            assert leaf.membership().member(sites[-1].peer_id) is not None


async def test_a_leaf_that_reads_more_histories_than_it_has_queries_follows_them_and_its_group(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("dep2p.protocols.realm.lookups.QUERIES_MAX", 12)
    async with open_star() as star:
        sites, runs = await add_sites(star), Counter()
        first, second = await star.add(leaf=True), await star.add(leaf=True)
        await star.read(first, "jobs", runs, group="workers")
        await trio.sleep(3)
        far = await star.read(first, "site5.>", since_s=3_600)
        for number in range(20):
            await star.read(first, f"site0.sensor{number}", since_s=3_600)
        await star.read(second, "jobs", runs, group="workers")
        await trio.sleep(30)
        star.network.partition(first.peer_id, sites[5].peer_id)
        for connection in first.host.connections(sites[5].peer_id):
            connection.abort("the link is down")
        await trio.sleep(120)
        star.network.heal()
        await trio.sleep(30)
        await sites[5].publish("site5.temp", b"22")
        for number in range(20):
            await star.hub.publish("jobs", b"%d" % number)
        await trio.sleep(10)
        assert runs == each_once(20)
        assert far == {b"21.5": 1, b"22": 1}


async def test_a_leaf_learns_of_a_later_capture_whose_pattern_includes_the_topic_that_it_reads(autojump_clock):
    async with open_star() as star:
        sites = await add_sites(star)
        leaf = await star.add(leaf=True)
        await trio.sleep(3)
        await star.read(leaf, "site0.temp", since_s=3_600)
        await trio.sleep(3)
        assert leaf.membership().member(sites[-1].peer_id) is None
        await sites[-1].queues.of("farm").create("spare", {"capture": "site0.>"})
        await trio.sleep(3)
        assert leaf.membership().member(sites[-1].peer_id) is not None
