"""A shard is deleted only by its controller, or by force."""

import pytest

from dep2p.errors import QueueAccessError
from dep2p.protocols.queues.admin import DeleteQueue
from tests.node.queues.distributed.distributed_setup import cluster, make, shards


@pytest.mark.parametrize("asker", ["its node", "the controller's node", "another member", "its node and controller"])
async def test_an_operator_deletes_a_shard_only_by_force(autojump_clock, asker):
    async with cluster(3) as nodes:
        controller, host, other = nodes.sides
        await make(controller.queues, [controller, host], 2)
        queues, side = {
            "its node": (host.queues, host),
            "the controller's node": (controller.at(host), host),
            "another member": (other.at(host), host),
            "its node and controller": (controller.queues, controller),
        }[asker]
        (shard,) = shards(side)
        with pytest.raises(QueueAccessError, match=r"is a shard of the queue 'jobs' on .*--force"):
            await queues.delete(shard)
        (listed,) = [each for each in await side.queues.listing() if each.name == shard]
        assert (listed.shard_of, listed.controller) == ("jobs", controller.peer if side is host else "")
        if asker != "another member":
            await queues.delete(shard, force=True)
            assert not shards(side)
        await controller.queues.delete("jobs")
        assert not shards(host) and not shards(controller)


async def test_the_broker_itself_refuses_a_controller_without_force(autojump_clock):
    async with cluster(2) as nodes:
        controller, host = nodes.sides
        await make(controller.queues, [host], 1)
        with pytest.raises(QueueAccessError, match="is a shard"):
            await controller.service.ask(host.peer, DeleteQueue(queue=shards(host)[0]))
        assert shards(host)


async def test_a_queue_whose_name_only_looks_like_a_shards_is_deleted(autojump_clock):
    async with cluster(2) as nodes:
        user, host = nodes.sides
        for queues in (host.queues, user.at(host)):
            await queues.create("jobs.2024.december")
            assert not (await queues.info("jobs.2024.december")).shard_of
            await queues.delete("jobs.2024.december")
        assert not shards(host)


@pytest.mark.parametrize("name", [".", ".."])
async def test_a_new_queue_cannot_have_a_name_that_urls_resolve(autojump_clock, name):
    async with cluster(1) as nodes:
        with pytest.raises(ValueError, match="URL"):
            await nodes.sides[0].queues.create(name)
