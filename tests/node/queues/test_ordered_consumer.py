"""A consumer of an exclusive channel, and the messages that are on their way to it."""

from unittest.mock import Mock

import pytest
import trio
import trio.testing

from dep2p.node.queues.broker.exclusive_consumer import BrokerGroupMember
from dep2p.node.queues.ordered_consumer import ExclusiveConsumer
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.ordering.consumer_group import Lease
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from tests.node.queues.nodes import queue_sides

EPOCH = 7


def delivery(seq):
    return MessageDelivery(0, seq, 1, 0, trio.current_time() + 300, b"", b"job", EPOCH)


def holding_a_partition(port):
    consumer = ExclusiveConsumer(port, "q", "c", b"member", 4)
    consumer.linked()
    consumer.lease_arrived(Lease(0, 30.0, 1, 1, ((0, 0),)))
    consumer.lease_arrived(Lease(port.heartbeat.call_args.args[0].beat, 30.0, 2, 1, ((0, EPOCH),)))
    return consumer


async def test_a_handover_does_not_wait_for_a_message_that_was_on_its_way(autojump_clock):
    port, drained = Mock(), trio.Event()
    consumer = holding_a_partition(port)
    consumer.arrived([delivery(1)])
    await consumer.receive()

    async def drain():
        await consumer.drain()
        drained.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain)
        await trio.testing.wait_all_tasks_blocked()
        consumer.arrived([delivery(2)])
        await trio.testing.wait_all_tasks_blocked()
        assert not drained.is_set()

        consumer.settle([DeliveryResult(Settle.FINISH, 0, 1)])
        with trio.fail_after(1):
            await drained.wait()
    sent = [each for call in port.send_results.call_args_list for each in call.args[1]]
    assert DeliveryResult(Settle.RELEASE, 0, 2) in sent


@pytest.mark.parametrize("way", ["local", "member"])
async def test_a_consumer_that_leaves_spends_no_attempt_of_a_message_still_at_the_broker(
    autojump_clock, monkeypatch, way
):
    receive = BrokerGroupMember.receive

    async def receive_nothing(*_):
        await trio.sleep_forever()

    async def receive_only_one(member, *arguments):
        monkeypatch.setattr(member, "receive", receive_nothing)
        return await receive(member, *arguments)

    monkeypatch.setattr(BrokerGroupMember, "receive", receive_only_one)
    async with queue_sides() as (broker, other):
        queues = broker.queues if way == "local" else other.at(broker)
        await queues.create("jobs", {"order": "strict", "max_attempts": 1})
        await queues.publish_many("jobs", [b"first", b"second", b"third"], key="order 7")
        for body in (b"first", b"second"):
            async with queues.consume("jobs", "workers", exclusive=True) as messages:
                message = await anext(messages)
                assert (message.body, message.attempts) == (body, 1)
                await message.finish()
                await trio.sleep(1)
