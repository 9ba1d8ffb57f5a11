"""Queues on several nodes whose controller is one of several on a store, and programs of a node that is on standby."""

import pytest
import trio
import trio.testing

from dep2p.base.limits import Limits
from dep2p.errors import NotInFlightError, NotOwnerError, ProtocolError, QueueAccessError
from dep2p.node.queues.public.push_consumer import PushedMessage
from dep2p.protocols.queues.names import parse_message_id
from tests.node.queues.distributed.distributed_setup import key_at
from tests.node.queues.failover.nodes import set_of_nodes
from tests.node.queues.nodes import QueueSide, queue_sides

Clock = trio.testing.MockClock
LIMITS = Limits(request_timeout_s=60.0)


async def _handled(queues: object, count: int) -> dict[str, list[int]]:
    """Collect the messages of a FIFO consumer, until it has so many."""
    found: dict[str, list[int]] = {}
    total = 0
    done = trio.Event()

    async def handle(message: PushedMessage) -> None:
        nonlocal total
        found.setdefault(message.key, []).append(int(message.body))
        total += 1
        if total == count:
            done.set()
        await trio.lowlevel.checkpoint()

    with trio.fail_after(300):
        async with queues.consumer("jobs", "g", handle, mode="fifo", from_start=True):  # type: ignore[attr-defined]  # pyright: ignore
            await done.wait()
    return found


async def test_a_distributed_queue_has_its_controller_and_its_partitions_at_the_next_owner(
    autojump_clock: Clock,
) -> None:
    async with set_of_nodes(2, 3, limits=LIMITS) as ([a, b], [shard, other, member]):
        await trio.sleep(10)  # each has heard of the other
        await a.queues.create("jobs", {"partitions": 4, "order": "strict"}, nodes=[a.peer, shard.peer])
        queues = member.at(a)
        for number in range(10):
            for key in range(8):
                await queues.publish("jobs", b"%d" % number, key=f"k{key}")
        a.die()
        await b.until_owner()
        for number in range(10, 20):
            for key in range(8):
                await queues.publish("jobs", b"%d" % number, key=f"k{key}")
        added = (
            await queues.expand("jobs", 6, nodes=[other.peer, b.peer])
        ).added  # the old shards obey the new controller
        assert len(added) == 2
        for number in range(20, 30):
            for key in range(8):
                await queues.publish("jobs", b"%d" % number, key=f"k{key}")
        found = await _handled(queues, 240)
        assert found == {f"k{key}": list(range(30)) for key in range(8)}
        route = await queues.route("jobs")
        assert {each.is_up for each in route.partitions} == {True}
        assert await queues.delete("jobs") == []
        assert await shard.queues.listing() == []
        assert await other.queues.listing() == []


async def test_what_was_received_of_a_distributed_queue_is_acknowledged_after_a_failover(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 2, limits=LIMITS) as ([a, b], [shard, member]):
        await trio.sleep(10)  # each has heard of the other
        await a.queues.create("jobs", {"partitions": 4}, nodes=[a.peer, shard.peer])
        consumer = member.at(a).simple_consumer("jobs", "c")
        ids = [await member.at(a).publish("jobs", b"%d" % number, key=f"k{number}") for number in range(30)]
        found = [
            *await consumer.receive(16, invisible_s=600),
            *await consumer.receive(invisible_s=600),
        ]
        assert sorted(each.id for each in found) == sorted(ids)
        places = (await member.at(a).info("jobs")).shards
        at_shard = {each.partition for each in places if each.node == shard.peer}
        kept = [each for each in found if parse_message_id(each.id)[0] in at_shard]
        assert 0 < len(kept) < 30
        a.die()
        await b.until_owner()
        await consumer.ack(*kept)
        # What was received from the node that died is delivered again by the one that has its messages now.
        again: list[str] = []
        while len(again) < 30 - len(kept):
            got = await consumer.receive(wait_s=20)
            again += [each.id for each in got]
            await consumer.ack(*got)
        assert sorted(again) == sorted({each.id for each in found} - {each.id for each in kept})
        with pytest.raises(NotInFlightError):
            await consumer.ack(*found)
        assert {each.messages for each in (await b.queues.route("jobs")).partitions} == {0}


async def test_programs_of_a_node_that_stands_by_receive_from_a_distributed_queue(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 2, limits=LIMITS) as ([a, b], [shard, _]):
        await trio.sleep(10)
        owner_only: dict[str, str] = {"publish": "owner", "consume": "owner", "administer": "owner"}
        await a.queues.create("jobs", {"partitions": 4}, nodes=[a.peer, shard.peer], access=owner_only)
        consumer = b.queues.simple_consumer("jobs", "c")
        for number in range(10):
            await b.queues.publish("jobs", b"%d" % number, key=f"k{number}")
        found = await consumer.receive(16)
        assert len(found) == 10
        assert await consumer.change_invisible(found[0], 0) == 0
        (again,) = await consumer.receive()
        await consumer.ack(again, *found[1:])
        await b.queues.publish("jobs", b"x")
        a.die()
        await b.until_owner()
        (last,) = await consumer.receive(wait_s=20)
        await consumer.ack(last)
        assert {each.messages for each in (await b.queues.route("jobs")).partitions} == {0}


async def test_shards_made_before_there_was_another_node_learn_of_it(autojump_clock: Clock) -> None:
    async with set_of_nodes(1, 1, limits=LIMITS) as ([a], [shard]):
        owner_only: dict[str, str] = {"publish": "owner", "consume": "owner", "administer": "owner"}
        await a.queues.create("jobs", {"partitions": 2}, nodes=[shard.peer], access=owner_only)
        (name, _) = [each.name for each in await shard.queues.listing()]
        assert (await shard.queues.info(name)).access.administer == (a.peer,)
        late = "12D3KooWGF3PZd2mXoURctJ2pECg78hdjPMWCm7uVyrATqJErX8h"
        a.server.nodes[late] = None
        await trio.sleep(20)
        access = (await shard.queues.info(name)).access
        for who in (access.administer, access.publish, access.consume):
            assert sorted(who) == sorted([a.peer, late])


async def test_programs_of_a_node_that_stands_by_are_served_by_the_owner(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 1, limits=LIMITS) as ([a, b], [member]):
        await trio.sleep(10)
        owner_only: dict[str, str] = {"publish": "owner", "consume": "owner", "administer": "owner"}
        await b.queues.create("jobs", access=owner_only)
        assert await b.queues.publish("jobs", b"1") == "0000010000000001"
        assert [each.name for each in await b.queues.listing()] == ["jobs"]
        async with b.queues.consume("jobs", "c") as messages:
            with trio.fail_after(30):
                message = await messages.__anext__()
                await message.finish(durable=True)
        assert (await a.queues.info("jobs")).messages == 0
        with pytest.raises(QueueAccessError):  # who is of no such set is a member like others
            await member.at(a).publish("jobs", b"2")
        async with b.queues.consume("jobs", "c") as messages:
            a.die()
            with (
                pytest.raises(NotOwnerError, match="this node is now the broker of these queues"),
                trio.fail_after(120),
            ):
                await messages.__anext__()
        await b.until_owner()
        await b.queues.publish("jobs", b"3")
        assert (await b.queues.info("jobs")).messages == 1


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_member_that_never_met_the_first_owner_uses_its_shards(
    autojump_clock: Clock, is_forgotten: bool
) -> None:
    async with set_of_nodes(2, 2, limits=LIMITS) as ([a, b], [shard, member]):
        await trio.sleep(10)
        await a.queues.create("jobs", {"partitions": 2, "order": "strict"}, nodes=[a.peer, shard.peer])
        a.die()
        await b.until_owner()
        if is_forgotten:  # as after a day
            del a.server.nodes[a.peer]
        await trio.sleep(10)
        for queues in (member.at(b), b.queues):
            for key in range(8):
                await queues.publish("jobs", b"0", key=f"k{key}")
        assert await _handled(member.at(b), 16) == {f"k{key}": [0, 0] for key in range(8)}
        assert {each.is_up for each in (await b.queues.route("jobs")).partitions} == {True}
        for node in (a, b):  # as programs do at each start
            await b.queues.create("jobs", {"partitions": 2, "order": "strict"}, nodes=[node.peer, shard.peer])
        await b.queues.move("jobs", 1, shard.peer)
        await trio.sleep(60)
        assert {(each.node, each.moving) for each in (await b.queues.route("jobs")).partitions} == {(shard.peer, "")}


async def test_a_shard_outlasts_one_owner_after_another(autojump_clock: Clock) -> None:
    async with set_of_nodes(3, 1, limits=LIMITS) as (nodes, [member]):
        await trio.sleep(10)
        await nodes[0].queues.create("jobs", {"order": "strict"}, nodes=[nodes[0].peer])
        owner = nodes[0]
        for count in (1, 2):
            owner.die()
            del owner.server.nodes[owner.peer]
            nodes.remove(owner)
            await trio.sleep(60)
            (owner,) = [each for each in nodes if each.is_owner]
            await member.at(owner).publish("jobs", b"0", key="k")
            assert (await owner.queues.info("jobs")).messages == count


async def _stand_still(_queue):
    await trio.sleep(1)


async def _lose_for_good(owner, successor):
    owner.die()
    await successor.until_owner()
    del owner.server.nodes[owner.peer]
    await trio.sleep(60)


@pytest.mark.parametrize("how", ["move", "replace"])
async def test_a_shard_outlasts_a_later_owner_to_which_it_was_given(autojump_clock: Clock, how: str) -> None:
    async with set_of_nodes(2, 2, limits=LIMITS) as ([a, b], [shard, member]):
        await trio.sleep(10)
        await a.queues.create("jobs", {"order": "strict"}, nodes=[shard.peer])
        (made,) = (await a.queues.info("jobs")).shards
        if how == "replace":
            shard.host.kill()
            await a.queues.replace("jobs", made.partition, b.peer, force=True)
        else:
            await a.queues.move("jobs", made.partition, b.peer)
        await trio.sleep(10)
        await a.queues.publish("jobs", b"0", key="k")
        b.die()
        del b.server.nodes[b.peer]
        await trio.sleep(60)
        await member.at(a).publish("jobs", b"1", key="k")
        assert await _handled(member.at(a), 2) == {"k": [0, 1]}


@pytest.mark.parametrize("is_source", [True, False])
async def test_a_move_outlasts_the_owner_at_either_end(autojump_clock: Clock, is_source: bool) -> None:
    async with set_of_nodes(2, 2, limits=LIMITS) as ([a, b], [shard, member]):
        await trio.sleep(10)
        source, target = (a, shard) if is_source else (shard, a)
        await a.queues.create("jobs", {"order": "strict", "msg_timeout_s": 300.0}, nodes=[source.peer])
        (made,) = (await a.queues.info("jobs")).shards
        await a.queues.publish("jobs", b"0", key="k")
        a.service.controller._moves.step = _stand_still  # it gets no further than its plan
        await a.queues.move("jobs", made.partition, target.peer)
        b.service.controller._moves.step, step = a.service.controller._moves.step, b.service.controller._moves.step
        await _lose_for_good(a, b)
        b.service.controller._moves.step = step
        await trio.sleep(60)
        (found,) = (await b.queues.route("jobs")).partitions
        assert (found.node, found.moving) == (shard.peer if is_source else b.peer, "")
        await member.at(b).publish("jobs", b"1", key="k")
        assert await _handled(member.at(b), 2) == {"k": [0, 1]}


async def test_a_partition_moves_to_its_maker_that_has_left_the_group(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 1, limits=LIMITS) as ([a, b], [shard]), trio.open_nursery() as nursery:
        await trio.sleep(10)
        await a.queues.create("jobs", {"order": "strict"}, nodes=[shard.peer])
        await a.queues.publish("jobs", b"0", key="k")
        await _lose_for_good(a, b)
        retired = QueueSide(a.network, LIMITS, identity=a.host.identity)
        retired.knows(b, shard)
        b.knows(retired)
        await nursery.start(retired.run)
        await b.queues.move("jobs", 1, retired.peer)
        await trio.sleep(60)
        assert [each.node for each in (await b.queues.route("jobs")).partitions] == [retired.peer]
        assert [each.items for each in retired.engine.registry.queues.values()] == [1]
        nursery.cancel_scope.cancel()


async def test_a_member_follows_a_second_failover_to_a_shard_that_it_has_not_used(autojump_clock: Clock) -> None:
    async with set_of_nodes(3, 2, limits=LIMITS) as ([first, *others], [shard, member]):
        await trio.sleep(10)
        await first.queues.create("jobs", {"partitions": 2, "order": "strict"}, nodes=[first.peer, shard.peer])
        route = await member.at(first).route("jobs")
        await trio.sleep(10)
        for node in (shard, first):
            next(each for each in (first, *others) if each.is_owner and each.peer not in each.server.away).die()
            await trio.sleep(30)
            assert await member.at(first).publish("jobs", b"0", key=key_at(route, node.peer)[0])


async def test_a_copy_of_a_controllers_store_does_not_reach_the_shards_of_the_original(autojump_clock: Clock) -> None:
    async with queue_sides(2) as [original, shard], trio.open_nursery() as nursery:
        await original.queues.create("jobs", {"partitions": 1}, nodes=[shard.peer])
        copy = QueueSide(original.network, LIMITS, store=original._store)
        copy.knows(shard)
        await nursery.start(copy.run)
        with pytest.raises(ProtocolError, match="invalid placement"):
            await copy.queues.publish("jobs", b"test")
        nursery.cancel_scope.cancel()


async def test_the_maker_of_a_queue_gets_back_the_shards_that_its_standby_has_made(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 3, limits=LIMITS) as ([a, b], [first, second, third]):

        async def move(owner, target):
            await owner.queues.move("jobs", 1, target.peer)
            await trio.sleep(20)
            assert [(each.node, each.moving) for each in (await owner.queues.route("jobs")).partitions] == [
                (target.peer, "")
            ]

        await trio.sleep(10)
        await a.queues.create("jobs", nodes=[first.peer])
        a.freeze()
        await b.until_owner()
        a.thaw()
        await move(b, second)
        await move(b, third)
        b.die()
        await a.until_owner()
        await move(a, second)
        await a.queues.delete("jobs")
        await trio.sleep(60)
        assert [await each.queues.listing() for each in (first, second, third)] == [[], [], []]


async def test_the_shards_obey_a_forgotten_node_until_it_runs_outside_of_the_group(autojump_clock: Clock) -> None:
    async with set_of_nodes(2, 1, limits=LIMITS) as ([a, b], [shard]), trio.open_nursery() as nursery:

        async def administrators():
            return sorted((await shard.queues.info(made.shard)).access.administer)

        await trio.sleep(10)
        await a.queues.create("jobs", nodes=[shard.peer])
        (made,) = (await a.queues.info("jobs")).shards
        await _lose_for_good(a, b)
        assert await administrators() == sorted([a.peer, b.peer])
        retired = QueueSide(a.network, LIMITS, identity=a.host.identity)
        retired.knows(b)
        await nursery.start(retired.run)
        await retired.at(b).listing()
        await trio.sleep(10)
        assert await administrators() == [b.peer]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("exclusive", [False, True])
async def test_a_worker_keeps_its_job_of_a_healthy_shard_when_its_own_node_becomes_the_controller(
    autojump_clock, exclusive
):
    async with set_of_nodes(2, 1, limits=LIMITS) as ([a, b], [shard]):
        await trio.sleep(10)
        await a.queues.create("jobs", {"msg_timeout_s": 600}, nodes=[shard.peer])
        await a.queues.publish("jobs", b"first")
        async with b.queues.consume("jobs", "c", exclusive=exclusive) as jobs:
            job = await anext(jobs)
            a.die()
            await b.until_owner()
            await trio.sleep(90)
            await job.finish()
            await b.queues.publish("jobs", b"second")
            with trio.fail_after(60):
                assert (await anext(jobs)).body == b"second"
