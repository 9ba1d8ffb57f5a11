"""A shard that is stopped, lost or replaced holds up only its own keys, and no acknowledged job is deleted."""

import pytest
import trio

from dep2p import ChannelLimits, QueueLimits
from dep2p.errors import QueueFullError, QueueNotFoundError
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.wire.frames import WireMessage
from tests.node.queues.distributed.distributed_setup import cluster, key_at, make, shards
from tests.node.queues.nodes import exported

pytestmark = pytest.mark.usefixtures("machine_clock")


async def _bodies(queues):
    return [each.body for each in await exported(queues, "jobs")]


@pytest.mark.parametrize("fault", ["stopped", "lost", "replaced"])
async def test_a_strict_producer_goes_on_with_other_keys_and_catches_up(autojump_clock, fault):
    async with cluster(3) as nodes:
        controller, away, user = nodes.sides
        shard = (await make(controller.queues, [controller, away], 2)).shards[1]
        route = await controller.queues.route("jobs")
        async with user.at(controller).producer("jobs", order="strict") as producer:
            await producer.publish(b"first", key=key_at(route, controller.peer)[0])
            await (away.queues.delete(shard.shard, force=True) if fault == "lost" else nodes.kill(1))
            keys = key_at(route, away.peer, count=150)
            waiting = [await producer.send(b"%d" % number, key=keys[number % 150]) for number in range(300)]
            await trio.sleep(20)
            with trio.fail_after(1):
                await producer.publish(b"other", key=key_at(route, controller.peer)[0])
            assert not any(each.is_over for each in waiting)
            if fault == "stopped":
                await nodes.restart(1)
            else:
                await controller.queues.replace("jobs", shard.partition, user.peer, force=True)
            with trio.fail_after(30):
                for each in waiting:
                    await each.wait()
        stored = [int(each) for each in await _bodies(controller.queues) if each.isdigit()]
        assert sorted(stored, key=lambda each: each % 150) == sorted(range(300), key=lambda each: each % 150)


async def test_a_strict_producer_does_not_wait_for_a_deleted_queue(autojump_clock):
    async with cluster(3) as nodes:
        controller, shard, user = nodes.sides
        await make(controller.queues, [shard], 2)
        async with user.at(controller).producer("jobs", order="strict") as producer:
            await producer.publish(b"1", key="k")
            await controller.queues.delete("jobs")
            with pytest.raises(QueueNotFoundError):
                await producer.publish(b"2", key="k", timeout_s=30)


@pytest.mark.parametrize("is_clock_behind", [False, True])
async def test_a_replaced_shard_hands_over_the_unfinished_jobs_that_it_took_after_its_return(
    autojump_clock, is_clock_behind
):
    async with cluster(3) as nodes:
        controller, _, spare = nodes.sides
        (shard,) = (await make(controller.queues, nodes.sides[1:2], 1)).shards
        await controller.queues.create_channel("jobs", "c")
        await controller.queues.publish("jobs", b"given up", key="old")
        await nodes.kill(1)
        await trio.sleep(60)
        await controller.queues.replace("jobs", shard.partition, spare.peer, force=True)
        await nodes.kill(0)
        await nodes.restart(1)
        old = nodes.sides[1]
        clock = old.engine.wall_us
        if is_clock_behind:  # as after a boot, until the time is set
            old.engine.wall_us = lambda: clock() - 3_600_000_000
        for body in (b"finished", b"rejected", b"waiting"):
            await old.queues.publish_to_broker(shard.shard, [WireMessage(encode_options(key="k"), body)], None)
        old.engine.wall_us = clock
        async with old.queues.consume(shard.shard, "c", count=3) as messages:
            async for message in messages:
                if message.body != b"given up":
                    await (message.finish() if message.body == b"finished" else message.reject())
        await nodes.restart(0)
        await trio.sleep(60)
        assert await _bodies(nodes.sides[0].queues) == [b"rejected", b"waiting"]
        assert shards(old) == []


async def test_a_quick_publish_needs_no_controller_after_a_reconnect(autojump_clock):
    async with cluster(3) as nodes:
        controller, shard, user = nodes.sides
        await make(controller.queues, [shard], 1)
        await user.at(controller).publish("jobs", b"job", key="k")
        await nodes.kill(0)
        await user.cut(shard)
        await user.at(shard).listing()
        for _ in range(4):
            await trio.sleep(6)
            with trio.fail_after(0.5):
                await user.at(controller).publish("jobs", b"job", key="k")


async def test_the_shards_divide_each_rate_also_after_an_expansion_and_a_repair(autojump_clock):
    async with cluster(2) as nodes:
        controller, other = nodes.sides
        queues = controller.queues
        await make(queues, [other], 2)
        await queues.create_channel("jobs", "c")
        await queues.set_channel_limits("jobs", "c", ChannelLimits(deliver_per_s=8))
        await queues.set_limits("jobs", QueueLimits(publish_per_s=16, member_publish_per_s=4))

        async def rates():
            infos = [await other.queues.info(each) for each in shards(other)]
            return [
                (each.channel("c").limits.deliver_per_s, each.limits.publish_per_s, each.limits.member_publish_per_s)
                for each in infos
            ]

        assert await rates() == [(4, 8, 2)] * 2
        await queues.expand("jobs", 4)
        assert await rates() == [(2, 4, 1)] * 4
        await other.queues.set_channel_limits(shards(other)[0], "c", ChannelLimits(deliver_per_s=8))
        await trio.sleep(60)
        assert await rates() == [(2, 4, 1)] * 4
        assert (await queues.info("jobs")).channel("c").limits.deliver_per_s == 8


async def test_a_publish_waits_for_a_share_of_a_rate_that_is_slower_than_the_patience_with_a_node(autojump_clock):
    async with cluster(3) as nodes:
        controller, shard, user = nodes.sides
        queues = user.at(controller)
        await queues.create("jobs", {"partitions": 4}, nodes=[controller.peer, shard.peer])
        await queues.set_limits("jobs", QueueLimits(publish_per_s=0.5))
        for body in (b"1", b"2", b"3"):
            await queues.publish("jobs", body, key="k")
        with pytest.raises(QueueFullError):
            await queues.publish("jobs", b"4", key="k", timeout_s=3)
        assert await _bodies(controller.queues) == [b"1", b"2", b"3"]


async def test_a_replaced_shard_gives_no_job_of_a_deleted_queue_to_a_new_one_of_that_name(autojump_clock):
    async with cluster(3) as nodes:
        controller, old, spare = nodes.sides
        (shard,) = (await make(controller.queues, [old], 1)).shards
        await nodes.kill(1)
        await trio.sleep(60)
        await controller.queues.replace("jobs", shard.partition, spare.peer, force=True)
        await nodes.kill(0)
        await nodes.restart(1)
        old = nodes.sides[1]
        await old.queues.publish(shard.shard, b"deleted")
        loaded, is_free = old.engine.loaded, trio.Event()

        async def slowly(*arguments):
            await is_free.wait()
            return await loaded(*arguments)

        old.engine.loaded = slowly
        await nodes.restart(0)
        await trio.sleep(1)  # the controller now waits for the old shard's answer
        queues = nodes.sides[0].queues
        await queues.delete("jobs")
        await make(queues, [spare], 1)
        is_free.set()
        await trio.sleep(60)
        assert (await _bodies(queues), shards(old)) == ([], [])


@pytest.mark.parametrize("order", [None, "best_effort"])
async def test_a_key_waits_for_its_shard_although_the_publishers_table_is_older_than_the_fifo_channel(
    autojump_clock, order
):
    async with cluster(3) as nodes:
        controller, away, user = nodes.sides
        await controller.queues.create("jobs", {"order": order}, nodes=[controller.peer, away.peer])
        key = key_at(await controller.queues.route("jobs"), away.peer)[0]
        async with user.at(controller).producer("jobs") as producer:
            await producer.publish(b"created", key=key)
            await controller.queues.create_channel("jobs", "billing", exclusive=True)
            await nodes.kill(1)
            paid = await producer.send(b"paid", key=key)
            await trio.sleep(8)
            await nodes.restart(1)
            await paid.wait()
        assert paid.is_off_partition == (order == "best_effort")
