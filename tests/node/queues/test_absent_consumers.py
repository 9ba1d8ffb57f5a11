"""A consumer without a link keeps its partitions as long as it may work, and no longer."""

import pytest
import trio

from dep2p.node.queues import own_consumers
from dep2p.node.queues.own_consumers import OwnConsumers
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.wire import admin
from tests.node.queues.broker.exclusive_setup import put
from tests.node.queues.distributed.distributed_setup import cluster, make
from tests.node.queues.distributed.repair_setup import _backup, _restore
from tests.node.queues.failover.nodes import set_of_nodes

pytestmark = pytest.mark.usefixtures("machine_clock")

LEASE_S = QueueOptions().lease_s
IN_PROCESS = SubscribeOptions(exclusive=True)
WATCHING_CLIENT = SubscribeOptions(exclusive=True, resume_token="secret", watches_connection=True)
PLAIN_CLIENT = SubscribeOptions(exclusive=True, resume_token="secret")


async def _consumer(nodes, index, options=IN_PROCESS):
    """A consumer of the queue of node 0."""
    side = nodes.sides[index]
    return await (side.at(nodes.sides[0]) if index else side.queues).open_consumer("jobs", "c", options)


async def _held_by(nodes, index, options=IN_PROCESS):
    await nodes.sides[0].queues.create("jobs", {"order": "strict"})
    await put(nodes.sides[0].queues, 1, 1, 2)
    consumer = await _consumer(nodes, index, options)
    await consumer.receive()
    return consumer


async def _wait_s(consumer):
    """The virtual seconds until the first message comes again."""
    began_s = trio.current_time()
    with trio.fail_after(10 * LEASE_S):
        assert (await consumer.receive())[0].body == b"1"
    return trio.current_time() - began_s


async def _restart(nodes, index):
    await nodes.kill(index)
    await nodes.restart(index)


@pytest.mark.parametrize("options", [IN_PROCESS, WATCHING_CLIENT])
@pytest.mark.parametrize(("dead", "heir"), [(0, 0), (0, 1), (1, 1), (1, 2)])
async def test_a_consumer_that_died_with_its_node_is_replaced_when_the_node_is_back(
    autojump_clock, dead, heir, options
):
    async with cluster(3) as nodes:
        await _held_by(nodes, dead, options)
        await _restart(nodes, dead)
        assert 4.9 < await _wait_s(await _consumer(nodes, heir)) < 8


async def test_so_it_is_in_a_distributed_queue(autojump_clock):
    async with cluster(3) as nodes:
        await make(nodes.sides[0].queues, nodes.sides[1:], lease_s=LEASE_S)
        await put(nodes.sides[0].queues, 1, 1, 2)
        await (await _consumer(nodes, 1)).receive()
        await _restart(nodes, 1)
        assert await _wait_s(await _consumer(nodes, 2)) < 8


async def test_a_restored_lock_of_a_consumer_that_has_left_holds_up_nobody(autojump_clock):
    async with cluster(2) as nodes:
        consumer = await _held_by(nodes, 1)
        backup = _backup(nodes, 0)
        await consumer.aclose()
        await trio.sleep(10)
        await _restore(nodes, 0, backup)
        await put(nodes.sides[0].queues, 1, 1, 2)
        assert await _wait_s(await _consumer(nodes, 1)) < 1


async def test_a_local_consumer_of_a_dead_broker_is_replaced_only_after_its_lease(autojump_clock):
    """The successor must not take the stored "local" for itself."""
    async with set_of_nodes(2, 0) as ([a, b], []):
        await a.queues.create("jobs", {"order": "strict"})
        await put(a.queues, 1, 1, 2)
        await (await a.queues.open_consumer("jobs", "c", IN_PROCESS)).receive()
        a.die()
        await b.until_owner()
        assert await _wait_s(await b.queues.open_consumer("jobs", "c", IN_PROCESS)) >= LEASE_S


@pytest.mark.parametrize("doubt", ["node is down", "client promised nothing", "keepalives", "node has no answer"])
async def test_the_lease_decides_while_the_consumer_may_work(autojump_clock, doubt, monkeypatch):
    async def keep_alive():
        while doubt == "keepalives":
            nodes.sides[1].ownership.consumers.keep_alive("secret")
            await trio.sleep(1)

    if doubt == "node has no answer":
        monkeypatch.delitem(admin._BY_OPERATION, "check_consumers")
    async with cluster(3) as nodes, trio.open_nursery() as nursery:
        await _held_by(nodes, 1, PLAIN_CLIENT if doubt == "client promised nothing" else WATCHING_CLIENT)
        await nodes.kill(1)
        if doubt != "node is down":
            await nodes.restart(1)
        nursery.start_soon(keep_alive)
        assert await _wait_s(await _consumer(nodes, 2)) >= LEASE_S
        nursery.cancel_scope.cancel()


async def test_a_consumer_that_cannot_subscribe_again_keeps_its_lease(autojump_clock, monkeypatch):
    async with cluster(3) as nodes:
        consumer = await _held_by(nodes, 1)
        monkeypatch.setattr(consumer._port, "_subscribe", trio.sleep_forever)
        await nodes.sides[1].cut(nodes.sides[0])
        await _wait_s(await _consumer(nodes, 2))
        assert consumer.lease_s_left() <= 0


async def test_a_late_answer_does_not_remove_a_consumer_that_was_heard_since(autojump_clock):
    async with cluster(2) as nodes:
        consumer = await _held_by(nodes, 1)
        engine = nodes.sides[0].engine
        (channel,) = next(iter(engine.registry.queues.values())).channels.values()
        asked_until = channel.group.coordinator.members[consumer.member].until
        await trio.sleep(LEASE_S / 2)
        await nodes.kill(1)
        await trio.sleep(1)
        until = channel.absent_members(engine.now())[consumer.member].until
        assert not channel.remove_gone(consumer.member, asked_until, 60.0, engine.now())
        assert channel.remove_gone(consumer.member, until, 60.0, engine.now())


async def test_a_node_that_forgets_a_consumer_does_not_call_it_gone_for_longer(autojump_clock, monkeypatch):
    monkeypatch.setattr(own_consumers, "_REMEMBERED_MAX", 2)
    own = OwnConsumers()
    own.serving()
    await trio.sleep(100)
    for token in ("secret", "b", "c"):
        own.keep_alive(token)
    await trio.sleep(1)
    assert own.gone_s("jobs", own.name(WATCHING_CLIENT, b"")) == pytest.approx(1)
