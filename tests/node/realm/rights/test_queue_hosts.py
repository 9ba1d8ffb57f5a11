"""Both ends of a queue's link check that its host may host it, and a controller has no more rights than a member."""

import pytest
import trio

from dep2p import QueueAccessError, QueueNotFoundError
from dep2p.protocols.queues.operations.moves import ReadShard
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.testing import open_nodes
from tests.node.queues.name_owners_setup import claim_regardless
from tests.node.realm.rights.certificates import certify


async def consume(queues):
    async with queues.consume("jobs", "workers"):
        pass


USES = {
    "publish": lambda queues: queues.publish_to_broker("jobs", [WireMessage(b"", b"job")], 5),
    "numbered": lambda queues: queues.publish_sequenced_to_broker("jobs", [WireMessage(b"", b"job")], (bytes(16), 1)),
    "consume": consume,
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("informed", ["host", "member"])
async def test_either_end_refuses_a_queue_whose_host_has_lost_the_right(autojump_clock, informed, use):
    async with open_nodes(2) as (host, member):
        await host.queues.of().create("jobs")
        certify(host, "queue-host:other", at=[host if informed == "host" else member])
        with pytest.raises(QueueAccessError, match="queue-host:jobs"):
            await USES[use](member.queues.at(host.peer_id))


async def test_nothing_enters_the_outbox_for_a_host_without_the_right(autojump_clock):
    async with open_nodes(2) as (host, member):
        await host.queues.of().create("jobs")
        certify(host, "queue-host:other", at=[member])
        with pytest.raises(QueueAccessError, match="queue-host:jobs"):
            await member.queues.send("jobs", b"job", host=host.peer_id)


@pytest.mark.parametrize("is_known", [False, True])
async def test_a_name_does_not_lead_to_a_host_without_the_right(autojump_clock, is_known):
    async with open_nodes(2) as (host, member):
        await host.queues.of().create("jobs")
        await trio.sleep(5)
        if is_known:
            await (await member.queues.send("jobs", b"job")).wait()
        certify(host, "queue-host:other", at=[member])
        await trio.sleep(15)
        with pytest.raises(QueueNotFoundError):
            await member.queues.send("jobs", b"job")


LOCAL_USES = USES | {"joined": lambda queues: queues._publish_joined("jobs", [WireMessage(b"", b"job")], 5)}


@pytest.mark.parametrize("use", LOCAL_USES)
async def test_the_access_list_of_a_shard_also_binds_the_node_that_stores_it(autojump_clock, use):
    async with open_nodes(2) as (host, member):
        await host.queues.of().create("jobs", access={"publish": [member.peer_id], "consume": [member.peer_id]})
        with pytest.raises(QueueAccessError):
            await LOCAL_USES[use](host.services().queues.service()._queues_of_shard(host.peer_id))


async def test_only_a_member_that_may_host_a_queue_reads_it_as_a_moving_shard(autojump_clock):
    async with open_nodes(2) as (host, member):
        await host.queues.of().create("jobs", access={"administer": [member.peer_id]})
        certify(member, "observe,queue-administer,queue-consume", at=[host])
        request = ReadShard(queue="jobs", secret="0" * 32, part="messages", after=0)
        with pytest.raises(QueueAccessError, match="queue-host:jobs"):
            await member.queues.at(host.peer_id).ask_broker(request)


async def test_a_name_like_a_shards_is_no_way_around_the_right_to_create(autojump_clock):
    async with open_nodes(2) as (host, member):
        certify(member, "observe", at=[host])
        with pytest.raises(QueueAccessError, match="lacks the right"):
            await member.queues.at(host.peer_id).create(f"jobs.1.{member.peer_id[-8:]}")


async def claim_together(hosts, options=None):
    """Make each host claim the name ``jobs``, as if none had heard of the others."""
    for each in hosts:
        claim_regardless(each)
        await each.queues.of().create("jobs", options)


async def test_no_claimant_without_the_right_contests_a_name(autojump_clock):
    async with open_nodes(3) as (member, *hosts):
        await claim_together(hosts)
        await trio.sleep(5)
        for allowed in hosts:
            for each in hosts:
                certify(each, "queue-host" if each is allowed else "queue-host:other", at=[member])
            assert [(each.host, each.claim) for each in await member.queues.hosts()] == [(allowed.peer_id, "owner")]


@pytest.mark.parametrize("is_known", [False, True])
async def test_a_host_of_other_queues_gets_no_name_by_saying_that_it_has_the_queue(autojump_clock, is_known):
    async with open_nodes(2) as (host, member):
        for name in ("jobs", "other"):
            await host.queues.of().create(name)
        await trio.sleep(12)
        if is_known:
            await member.queues.find("jobs")
        certify(host, "queue-host:other", at=[member])
        await trio.sleep(15)
        with pytest.raises(QueueNotFoundError):
            await member.queues.find("jobs")


@pytest.mark.parametrize(("rights", "claim"), [("queue-administer", "second"), ("observe", "contested")])
async def test_a_copy_leaves_its_name_only_to_a_copy_that_may_administer_it(autojump_clock, rights, claim):
    async with open_nodes(2) as nodes:
        first, later = sorted(nodes, key=lambda node: node.peer_id)
        certify(first, f"subscribe,queue-host,{rights}", at=[later])
        await claim_together(nodes, {"capture": "a"})
        await trio.sleep(1)
        for each in nodes:  # or a copy that has left the name would claim it again at its next review
            del each.services().queue_names._owners.other_owner
        await trio.sleep(20)
        for _ in range(3):
            await trio.sleep(5)
            assert [each.claim for each in await later.queues.hosts() if each.is_here] == [claim]


@pytest.mark.parametrize("rights", ["queue-host", "queue-administer", "queue-host,queue-administer"])
async def test_a_second_copy_attracts_workers_only_if_it_may_host_and_administer_the_queue(autojump_clock, rights):
    async with open_nodes(3) as (owner, second, worker):
        for each in (owner, second):
            await each.queues.of().create("jobs", {"capture": "a"})
            await trio.sleep(6)
        certify(second, f"subscribe,{rights}", at=[owner, worker])
        await consume(second.queues.of())
        found = await worker.queues.find("jobs", channel="workers")
        assert found.peer == (second if "," in rights else owner).peer_id
