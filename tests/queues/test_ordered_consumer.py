"""A consumer of an exclusive channel, with the test in the place of its broker."""

from unittest.mock import Mock

import trio
import trio.testing

from dep2p.node.queues.ordered_consumer import ExclusiveConsumer
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.ordering.consumer_group import Lease
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle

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
