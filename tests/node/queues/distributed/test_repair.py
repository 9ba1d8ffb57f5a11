"""Distributed queues after a shard was lost, or a store was restored."""

import pytest
import trio

from dep2p import ChannelLimits
from dep2p.errors import Dep2pError, QueueExistsError, QueueNotFoundError
from dep2p.node.queues.distributed.repair import CHECK_S
from dep2p.node.queues.types import SubscribeOptions
from dep2p.storage.memory import MemoryStore
from tests.node.queues.broker.exclusive_setup import Seen, consume_all, put
from tests.node.queues.distributed.distributed_setup import LEASE_S, cluster, key_at, make, shards
from tests.node.queues.distributed.repair_setup import _backup, _restore

pytestmark = pytest.mark.usefixtures("machine_clock")


async def _problems(queues):
    await trio.sleep(CHECK_S + 15)
    return [each.problem for each in (await queues.route("jobs")).partitions]


async def test_info_and_the_list_add_up_the_shards_and_name_missing_ones(autojump_clock):
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        made = await make(queues, nodes.sides, 2)
        await queues.create_channel("jobs", "c")
        await put(queues, 6, 1, 1)
        info, listed = await queues.info("jobs"), (await queues.listing())[0]
        assert (info.messages, info.channel("c").ready, info.away, listed.messages) == (6, 6, (), 6)
        await nodes.kill(1)
        info = await queues.info("jobs")
        assert 0 < info.messages < 6
        assert info.away == (made.shards[1].partition,)


@pytest.mark.parametrize("is_gone", [False, True])
async def test_a_lost_shard_is_replaced_and_its_consumer_goes_on(autojump_clock, is_gone):
    async with cluster(3) as nodes, trio.open_nursery() as nursery:
        controller, lost, spare = nodes.sides
        queues, seen = controller.queues, Seen()
        partition = (await make(queues, [controller, lost], 2)).shards[1].partition
        (key,) = key_at(await queues.route("jobs"), lost.peer)
        nursery.start_soon(consume_all, queues, seen, "only")
        before = await queues.publish("jobs", b"1", key=key)
        await seen.until(1)
        with pytest.raises(QueueExistsError, match="not lost"):
            await queues.replace("jobs", partition, spare.peer, force=True)
        if is_gone:
            await nodes.kill(1)
            with pytest.raises(Dep2pError, match="gone for good"):
                await queues.replace("jobs", partition, spare.peer)
        else:
            await _restore(nodes, 1, MemoryStore())
            assert "dep2p queue replace" in (await _problems(queues))[1]
            assert controller.service.distributed_values()["to_repair"] == 1
            with pytest.raises(QueueNotFoundError, match="dep2p queue replace"):
                await queues.move("jobs", partition, spare.peer)
            with pytest.raises(QueueNotFoundError, match="dep2p queue replace"):
                await queues.publish("jobs", b"refused", key=key)
        await queues.replace("jobs", partition, spare.peer if is_gone else lost.peer, force=is_gone)
        assert await spare.at(controller).publish("jobs", b"2", key=key) > before
        await seen.until(2)
        if is_gone:
            await nodes.restart(1)
        assert await _problems(queues) == ["", ""]
        assert len(shards(nodes.sides[1])) == (0 if is_gone else 1)
        nursery.cancel_scope.cancel()


async def test_a_restored_shard_gets_its_channels_and_range_and_frees_its_barrier(autojump_clock):
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        await make(queues, nodes.sides[1:], 1)
        backup = _backup(nodes, 1)
        await queues.create_channel("jobs", "c")
        await queues.set_channel_limits("jobs", "c", ChannelLimits(max_attempts=9))
        await put(queues, 6, 1, 1)
        await queues.expand("jobs", 2, nodes=["self"])
        await _restore(nodes, 1, backup)
        assert await _problems(queues) == ["", ""]
        restored = nodes.sides[1]
        assert (await restored.queues.info(*shards(restored))).channel("c").limits.max_attempts == 9
        assert [each.serves[:2] for each in restored.engine.registry.queues.values()] == [(0, 512)]
        assert not any(each.after for each in (await queues.route("jobs")).routes)


async def test_a_consumer_waits_for_the_channel_of_a_restored_shard(autojump_clock):
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        await make(queues, nodes.sides[1:], 1)
        backup = _backup(nodes, 1)
        async with queues.consume("jobs", "c") as messages:
            await _restore(nodes, 1, backup)
            await queues.publish("jobs", b"x")
            assert (await anext(messages)).body == b"x"


@pytest.mark.long_except("targets0-False", "targets3-True")
@pytest.mark.parametrize("is_copied_in_move", [False, True])
@pytest.mark.parametrize("targets", [[2], [2, 3], [2, 1, 3], [2, 1]])
async def test_a_restored_controller_follows_the_moves_that_it_has_forgotten(
    autojump_clock, targets, is_copied_in_move
):
    async with cluster(4) as nodes:
        queues = nodes.sides[0].queues
        partition = (await make(queues, nodes.sides[1:2], 1)).shards[0].partition
        backup = _backup(nodes, 0)
        for index, target in enumerate(targets):
            await queues.move("jobs", partition, nodes.sides[target].peer)
            if is_copied_in_move and not index:
                backup = _backup(nodes, 0)
            await trio.sleep(5)
        await put(queues, 6, 1, 1)
        await _restore(nodes, 0, backup)
        queues = nodes.sides[0].queues
        assert await _problems(queues) == [""]
        (found,) = (await queues.route("jobs")).partitions
        assert (found.node, found.moving) == (nodes.sides[targets[-1]].peer, "")
        await put(queues, 6, 2, 2)
        await queues.move("jobs", partition, nodes.sides[0].peer)
        await trio.sleep(5)
        assert (await queues.info("jobs")).messages == 12
        await queues.delete("jobs")
        await trio.sleep(60)
        # After a move back, no trail leads to the node in between: its empty shard stays.
        left = [index for index, side in enumerate(nodes.sides) if shards(side)]
        assert left == ([2] if 1 in targets and not is_copied_in_move else [])


async def test_a_put_right_after_a_controller_was_restored_finds_the_moved_partition(autojump_clock):
    async with cluster(3) as nodes:
        queues = nodes.sides[0].queues
        partition = (await make(queues, nodes.sides[1:2], 1)).shards[0].partition
        backup = _backup(nodes, 0)
        await queues.move("jobs", partition, nodes.sides[2].peer)
        await trio.sleep(5)
        await _restore(nodes, 0, backup)
        with trio.fail_after(CHECK_S / 4):
            await nodes.sides[0].queues.publish("jobs", b"job")
        assert (await nodes.sides[2].queues.info(*shards(nodes.sides[2]))).messages == 1


@pytest.mark.parametrize("restored", ["controller", "shard"])
async def test_a_put_fails_with_the_cause_if_only_an_operator_can_repair_a_restore(autojump_clock, restored):
    async with cluster(3) as nodes:
        queues, other = nodes.sides[0].queues, nodes.sides[2].peer
        partition = (await make(queues, nodes.sides[1:2], 1)).shards[0].partition
        if restored == "controller":
            index, backup = 0, _backup(nodes, 0)
            await queues.expand("jobs", 2, nodes=[other])
        else:
            await queues.move("jobs", partition, other)
            await trio.sleep(5)
            index, backup = 1, _backup(nodes, 1)
            await queues.move("jobs", partition, nodes.sides[1].peer)
        await trio.sleep(5)
        await _restore(nodes, index, backup)
        with trio.fail_after(2 * CHECK_S), pytest.raises(QueueNotFoundError, match=r"restored.*dep2p queue"):
            for number in range(30):
                await nodes.sides[0].queues.publish("jobs", b"job", key=f"key {number}")


async def test_a_restored_controller_undoes_a_forgotten_move_that_is_not_complete(autojump_clock):
    async with cluster(3) as nodes:
        queues, source = nodes.sides[0].queues, nodes.sides[1]
        partition = (await make(queues, [source], 1)).shards[0].partition
        await queues.create_channel("jobs", "c")
        backup = _backup(nodes, 0)
        await put(queues, 2, 1, 1)
        holder = await source.queues.open_consumer(*shards(source), "c", SubscribeOptions(max_in_flight=1))
        await holder.receive()
        await queues.move("jobs", partition, nodes.sides[2].peer)
        await trio.sleep(5)
        (shard,) = source.engine.registry.queues.values()
        assert not shard.move.delivers
        await _restore(nodes, 0, backup)
        assert await _problems(nodes.sides[0].queues) == [""]
        assert shard.move.stage == "serving"
        assert (await nodes.sides[0].queues.info("jobs")).messages == 2


async def test_a_restored_controller_names_an_expansion_that_it_has_forgotten(autojump_clock):
    async with cluster(3) as nodes:
        queues, other = nodes.sides[0].queues, nodes.sides[2].peer
        await make(queues, nodes.sides[1:2], 1)
        backup = _backup(nodes, 0)
        await queues.expand("jobs", 2, nodes=[other])
        await trio.sleep(5)
        await put(queues, 6, 1, 1)
        await _restore(nodes, 0, backup)
        queues = nodes.sides[0].queues
        assert "expand" in (await _problems(queues))[0]
        assert (await queues.route("jobs")).partitions[0].problem_code == "narrowed"
        await queues.expand("jobs", 2, nodes=[other])
        assert not any(await _problems(queues))
        await put(queues, 6, 2, 2)
        assert (await queues.info("jobs")).messages == 12


@pytest.mark.parametrize("broker", [0, 1])
async def test_a_consumer_with_its_token_does_not_wait_for_its_own_lease(autojump_clock, broker):
    options = SubscribeOptions(exclusive=True, resume_token="secret")

    async def first_message():
        side = nodes.sides[0]
        consumer = await (side.at(nodes.sides[1]) if broker else side.queues).open_consumer("jobs", "c", options)
        return (await consumer.receive())[0]

    async with cluster(2) as nodes:
        await nodes.sides[broker].queues.create("jobs", {"lease_s": LEASE_S})
        await put(nodes.sides[broker].queues, 1, 1, 2)
        before = await first_message()
        await nodes.kill(0)
        await nodes.restart(0)
        with trio.fail_after(LEASE_S / 2):
            again = await first_message()
        assert (again.body, again.attempts) == (b"1", 2)
        assert again.epoch > before.epoch
