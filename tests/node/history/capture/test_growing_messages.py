"""The advice of each error about size leads to a delivered message, in a capture that already has history."""

import re
from random import Random

import pytest
import trio

from dep2p import DeliveryFailedError, Limits, MessageTooLargeError
from tests.node.history.capture.capture_setup import all_of, fleet, reliably, take
from tests.node.history.capture.repair_setup import stored


async def test_the_advised_limit_of_the_node_is_enough_for_a_captured_topic(autojump_clock):
    body = bytes(2 << 20)
    async with fleet(1) as (node,):
        with pytest.raises(MessageTooLargeError) as refused:
            await reliably(node, [body])
    advised = int(re.search(r"Limits\(message_bytes_max=(\d+)\)", str(refused.value))[1])
    async with fleet(1, limits=Limits(message_bytes_max=advised)) as (node,):
        await (await reliably(node, [body]))[0].wait()
        assert await stored(node) == [body]


async def test_a_copy_that_gets_the_size_later_fetches_what_it_refused_and_readers_keep_their_place(autojump_clock):
    large = Random(0).randbytes(5_000)
    async with fleet(3, 2, {"message_bytes_max": 1_000}) as (first, second, device):
        await reliably(device, [b"read", b"unread"])
        async with device.subscribe("sensors.>", durable="x", since_s=600) as messages:
            assert await take(messages, 1) == [b"read"]
        await first.queues.of().set_message_size("readings", 10_000)
        with pytest.raises(DeliveryFailedError) as refused:
            await (await reliably(device, [large]))[0].wait()
        realm = re.search(r"`dep2p queue message-size readings 1M --realm (\w+)` or call .*_size", str(refused.value))[
            1
        ]
        await trio.sleep(20)
        assert await stored(second) == [b"read", b"unread"]
        await second.queues.of(realm).set_message_size("readings", 10_000)
        await trio.sleep(12)
        assert await stored(first) == await stored(second) == [b"read", b"unread", large]
        async with device.subscribe("sensors.>", durable="x") as messages:
            assert await all_of(messages) == [b"unread", large]
