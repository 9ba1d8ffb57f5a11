"""Partitions move from node to node while in use. More runs with crashes: DEP2P_TEST_SEEDS=200."""

import contextlib
import os
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import pytest
import trio
from trio.testing import MockClock

from dep2p import ChannelLimits
from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError, ProtocolError, QueueAccessError, QueueExistsError
from dep2p.node.queues.broker.operations import moves
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.operations.moves import ReadShard, ShardState, StageShard
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.records import PartitionRecord
from dep2p.protocols.queues.registry.shard_state import state_of
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.storage.factory import open_url
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.testing.memory import MemoryNetwork
from tests.node.queues.broker.exclusive_setup import Seen, consume_all, in_order, put
from tests.node.queues.distributed.distributed_setup import cluster, make, shards
from tests.node.queues.distributed.moves_setup import _begin, _move, _until
from tests.node.queues.nodes import QueueSide, exported, queue_sides
from tests.storage import servers


async def _everything_moves_along(sides: list[QueueSide]) -> None:
    queues = sides[0].queues
    await make(queues, sides[:1], 1)
    await queues.create_channel("jobs", "c")
    await queues.set_channel_limits("jobs", "c", ChannelLimits(max_attempts=9))
    await queues.publish_many("jobs", [b"done", b"dead", b"forgotten", b"again"])
    await queues.publish_many("jobs", [bytes(300_000)] * 3, delay_s=9_000)
    await queues.publish("jobs", b"done")
    last = await queues.publish("jobs", b"cancelled", delay_s=9_000)
    await queues.cancel_deferred("jobs", [last])
    async with queues.consume("jobs", "c") as messages:
        for _ in range(5):
            each = await anext(messages)
            if each.body == b"again":
                await each.requeue(3_000)
            else:
                await (each.finish() if each.body == b"done" else each.reject())
    forgotten = (await queues.dead_letters("jobs", "c"))[1].id
    await queues.delete_dead_letters("jobs", "c", [forgotten])

    async def state() -> object:
        found = [*await queues.deferred("jobs"), *await queues.dead_letters("jobs", "c")]
        assert len(found) == 5
        return [msgspec.structs.replace(each, node="") for each in found], (await queues.stats("jobs"))[0].lag

    before = await state()
    for side in [*sides[1:], sides[0]]:
        await _move(queues, side)
        assert await state() == before
        assert (await side.queues.info(*shards(side))).channel("c").limits.max_attempts == 9
    assert [(await side.queues.info(*shards(side))).messages for side in sides[1:]] == [0] * len(sides[1:])
    assert await queues.publish("jobs", b"new") > last
    async with queues.consume("jobs", "c") as messages:
        each = await anext(messages)
        assert each.body == b"new"
        await each.reject()
    assert (await queues.dead_letters("jobs", "c"))[1].id > forgotten


async def test_everything_moves_along_and_the_empty_shards_go_with_the_queue(autojump_clock: MockClock) -> None:
    async with queue_sides(3) as sides:
        await _everything_moves_along(sides)
        await sides[0].queues.delete("jobs")
        await trio.sleep(20)
        assert [list(side.engine.store.load()) for side in sides] == [["ids"]] * 3


@pytest.mark.real
async def test_a_partition_moves_between_stores_of_every_kind(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    running = [servers.postgres(), servers.redis()]
    for server in running:
        request.addfinalizer(server.remove)
        server.start()
    network, stores = MemoryNetwork(), [open_url(each.url, "always") for each in running]
    sides = [QueueSide(network, Limits(), store=each) for each in (SqliteStore(tmp_path / "q.sqlite"), *stores)]
    async with trio.open_nursery() as nursery:
        for side in sides:
            side.knows(*[other for other in sides if other is not side])
            await nursery.start(side.run)
        await _everything_moves_along(sides)
        nursery.cancel_scope.cancel()
    for side in sides:
        await side.engine.aclose()


async def test_keys_keep_their_order_and_nothing_comes_twice(autojump_clock: MockClock) -> None:
    async with queue_sides(5) as [controller, one, two, publisher, user], trio.open_nursery() as nursery:
        await make(controller.queues, [one, two], 2)
        seen, epochs = Seen(), [0]
        nursery.start_soon(partial(consume_all, user.at(controller), seen, "only", work_s=0.01))
        for turn, side in enumerate((two, controller, one, two)):
            await _begin(user.at(controller), side)
            await put(publisher.at(controller), 10, 5 * turn + 1, 5 * turn + 5)
            assert await _until(controller.queues) == side.peer
            await trio.sleep(2)
            epochs.append(
                min((each.partition, each.epoch) for each in (await controller.queues.locks("jobs", "c")).locks)[1]
            )
        await seen.until(200)
        in_order(seen, 10, 20)
        assert epochs == sorted(set(epochs))
        nursery.cancel_scope.cancel()


async def test_a_move_waits_for_a_handler_while_publishers_go_on_and_a_receive_follows(
    autojump_clock: MockClock,
) -> None:
    async with queue_sides(4) as [controller, one, two, user], trio.open_nursery() as nursery:
        await make(controller.queues, [one], 1)
        queues = user.at(controller)
        consumer = queues.simple_consumer("jobs", "c")
        await queues.publish("jobs", b"held")
        (held,) = await consumer.receive()
        await _begin(queues, two)
        await _until(queues, lambda moving: "draining (1 messages in flight)" in moving)
        await queues.publish("jobs", b"next", timeout_s=0.1)
        with pytest.raises(QueueExistsError, match="is moving"):
            await _begin(queues, user)
        with pytest.raises(QueueAccessError):
            await user.at(one).ask(ReadShard(queue=shards(one)[0], secret="0" * 32, part="messages", after=0))
        nursery.start_soon(consumer.ack, held)
        assert [each.body for each in await consumer.receive()] == [b"next"]
        assert await _until(queues) == two.peer


async def test_a_number_counts_once_and_publishers_go_on_when_the_old_node_is_gone(autojump_clock: MockClock) -> None:
    async with cluster(5) as nodes:
        controller, one, two, relay, idle = nodes.sides
        await make(controller.queues, [one], 1, dedup_window_s=3_600)
        await idle.at(controller).publish_once("jobs", b"a", key="k", dedup_id="a")
        messages, number = [WireMessage(b"", b"b")], (b"p" * 16, 1)
        (old,) = await relay.at(controller).destinations("jobs", messages)
        taken = await relay.at(controller).publish_sequenced("jobs", messages, number, old)
        await _move(controller.queues, two)
        assert await relay.at(controller).publish_sequenced("jobs", messages, number, old) == taken
        await nodes.kill(1)
        await trio.sleep(60)
        for side in (relay, two):  # with an old table, and with none
            assert await side.at(controller).publish_sequenced("jobs", messages, number, old) == taken
        await idle.at(controller).publish_once("jobs", b"a", key="k", dedup_id="a")
        await idle.at(controller).publish("jobs", b"c", key="k")
        assert [each.body for each in await exported(controller.queues, "jobs")] == [b"a", b"b", b"c"]


@pytest.mark.parametrize(("exclusive", "wait_s"), [(False, 0), (True, 120)])
async def test_a_move_ends_and_consumers_follow_when_the_old_node_dies_in_the_last_step(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, exclusive: bool, wait_s: float
) -> None:
    async with cluster(4) as nodes:
        controller, one, two, user = nodes.sides
        queues, ask = controller.queues, ShardClient.ask

        async def ask_after_death(client: ShardClient, node: str, request: AdminRequest[AdminReply]) -> AdminReply:
            if isinstance(request, StageShard) and request.stage == "serving":
                monkeypatch.undo()
                await nodes.kill(1)
            return await ask(client, node, request)

        await make(queues, [one], 1)
        await queues.publish("jobs", b"later", delay_s=9_000)
        async with user.at(controller).consume("jobs", "c", exclusive=exclusive) as messages:
            await queues.publish("jobs", b"a")
            await (await anext(messages)).finish()
            monkeypatch.setattr(ShardClient, "ask", ask_after_death)
            await _move(queues, two)
            await trio.sleep(10)
            await queues.publish("jobs", b"b")
            with trio.fail_after(120):
                message = await anext(messages)
            assert message.body == b"b"
            await message.finish()
        await _move(queues, controller)
        await nodes.kill(0)
        await nodes.restart(0)
        await nodes.restart(1)
        controller, one = nodes.sides[:2]
        queues = controller.queues
        if wait_s:
            await trio.sleep(wait_s)
            assert (await one.queues.info(*shards(one))).messages == 0
        await one.at(controller).listing()
        await _move(queues, one)
        assert len(await queues.deferred("jobs")) == 1


async def test_a_malformed_state_is_not_stored_and_the_move_is_undone_without_its_target(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def malformed(queue: Queue, record: PartitionRecord, definitions: dict[str, bytes]) -> ShardState:
        return msgspec.structs.replace(state_of(queue, record, definitions), remembered=[("publisher", "00", b"?")])

    async with cluster(3) as nodes:
        controller, one, two = nodes.sides
        queues = controller.queues
        await make(queues, [one], 1)
        await queues.publish("jobs", b"a")
        monkeypatch.setattr(moves, "state_of", malformed)
        await _begin(queues, two)
        await _until(queues, lambda moving: "freezing" in moving and "damaged" in moving)
        await nodes.kill(2)
        await _move(queues, one)
        for number, stage in ((1, "frozen"), (2, "left"), (2, "arriving")):
            fields = {"queue": shards(one)[0], "number": number, "stage": stage, "secret": "0" * 32}
            with pytest.raises(ProtocolError, match="is serving in move 1"):
                await controller.at(one).ask(msgspec.convert(fields, StageShard))
        await queues.publish("jobs", b"b")
        monkeypatch.undo()
        await nodes.restart(2)
        await _move(queues, two)
        assert [each.body for each in await exported(queues, "jobs")] == [b"a", b"b"]


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(int(os.environ.get("DEP2P_TEST_SEEDS", "6"))))
async def test_any_node_may_crash_at_any_step(autojump_clock: MockClock, seed: int) -> None:
    rng, done = Random(seed), trio.Event()
    async with cluster(4) as nodes, trio.open_nursery() as nursery:
        await make(nodes.sides[0].queues, nodes.sides[1:2], 1, max_attempts=0)
        queues, handled = nodes.sides[3].at(nodes.sides[0]), [0]
        await queues.create_channel("jobs", "audit")
        (first,) = await queues.destinations("jobs", [WireMessage(b"", b"")])

        async def publish(number: int) -> None:
            message = WireMessage(encode_options(key="k"), b"%d" % number)
            while True:
                try:
                    await queues.publish_sequenced("jobs", [message], (b"p" * 16, number), first)
                    return
                except Dep2pError:
                    await trio.sleep(0.5)

        async def publish_from(start: int) -> None:
            for number in range(start, start + 10):
                await publish(number)

        async def consume(*, task_status: trio.TaskStatus[None]) -> None:
            async with queues.consume("jobs", "c", exclusive=True) as messages:
                task_status.started()
                async for message in messages:
                    assert int(message.body) - handled[-1] in (0, 1)
                    handled.append(int(message.body))
                    if handled[-1] == 40:
                        done.set()
                    with contextlib.suppress(Dep2pError):
                        await message.finish()

        await nursery.start(consume)
        with trio.fail_after(1_000):
            for turn, target in enumerate((2, 1, 2, 1)):
                async with trio.open_nursery() as publishing:
                    await _begin(nodes.sides[0].queues, nodes.sides[target])
                    publishing.start_soon(publish_from, 10 * turn + 1)
                    for _ in range(rng.randrange(300)):
                        await trio.lowlevel.checkpoint()
                    await nodes.kill(victim := rng.randrange(3))
                    await trio.sleep(rng.choice([0.1, 8]))
                    await nodes.restart(victim)
                    assert await _until(nodes.sides[0].queues) == nodes.sides[target].peer
            await done.wait()
        assert [int(each.body) for each in await exported(queues, "jobs")] == list(range(1, 41))
        nursery.cancel_scope.cancel()


async def test_an_urgent_message_is_first_after_a_move(autojump_clock: MockClock) -> None:
    async with queue_sides(2) as sides:
        queues = sides[0].queues
        await make(queues, sides[:1], 1)
        await queues.create_channel("jobs", "c")
        for _ in range(3):
            await queues.publish_many("jobs", [b"plain"] * 1_000)
        await queues.publish("jobs", b"urgent", priority=1)
        await _move(queues, sides[1])
        async with queues.consume("jobs", "c") as messages:
            assert (await anext(messages)).body == b"urgent"
