"""A queue's option ``compression`` reaches its store, for that queue alone and also after a restart."""

import pytest

from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.options import QueueOptions
from dep2p.storage.memory import MemoryStore
from tests.node.queues.nodes import running_engine

BODY = b"abc" * 100


async def test_only_the_queue_that_asks_is_compressed_and_its_consumer_gets_the_published_body(autojump_clock):
    store = MemoryStore()
    async with running_engine(store) as engine:
        await engine.create_queue("", "plain")
        await engine.create_queue("", "small", QueueOptions(compression="zlib"))
        await engine.publish("", "small", [NewMessage(BODY)])
    async with running_engine(store) as engine:
        for name in ("plain", "small"):
            await engine.publish("", name, [NewMessage(BODY)])
        assert store.statistics().bodies_compressed == 2
        async with await engine.subscribe("", "small", "c", SubscribeOptions(from_start=True)) as consumer:
            assert [each.body for each in await consumer.receive()] == [BODY]


def test_an_unknown_method_is_refused():
    with pytest.raises(ValueError, match="one of auto, none, zstd, zlib"):
        QueueOptions(compression="gzip")
