"""A receiver whose disk is full makes its senders wait."""

import trio

from dep2p.errors import StoreFullError
from dep2p.protocols.queues.options import QueueOptions
from dep2p.storage.memory import MemoryStore
from dep2p.testing import open_nodes
from tests.node.realm.rights.certificates import bodies


def no_room(_store, _batch):
    raise StoreFullError("no room")


async def test_reliable_publishes_are_captured_in_order_once_there_is_room(autojump_clock, monkeypatch):
    sent = [b"%d" % number for number in range(10)]
    async with open_nodes(2) as (author, hub):
        await hub.queues.of("test").create("log", QueueOptions(capture="a.>"))
        await trio.sleep(8)
        with monkeypatch.context() as patch:
            patch.setattr(MemoryStore, "commit", no_room)
            publishes = [await author.publish_reliably("a.b", each, wait_for=1, ttl_s=3_600) for each in sent]
            await trio.sleep(120)
            assert len(author.delivery().outbox()) == len(sent)
        for each in publishes:
            await each.wait()
        async with hub.subscribe("a.>", since_s=3_600) as history:
            assert await bodies(history) == sent
