"""Both ends of a queue's link check that its host may host it, and a controller has no more rights than a member."""

import pytest
import trio

from dep2p import QueueAccessError, QueueNotFoundError
from dep2p.protocols.queues.operations.moves import ReadShard
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.testing import open_nodes
from tests.rights.certificates import certify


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
