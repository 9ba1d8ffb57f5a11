"""A corrected handler takes over from one that retries a message without end."""

import pytest
import trio

from dep2p import Node
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from tests.embedded.embedded_client_setup import REALM


@pytest.mark.parametrize("opened", [Node.open, Client.embedded])
async def test_the_new_handler_gets_the_message_that_the_old_one_could_not_finish(opened, autojump_clock, caplog):
    host, failed = MemoryNetwork().host(), trio.Event()
    handled, bodies = trio.open_memory_channel(1)

    async def broken(_message):
        failed.set()
        raise KeyError

    async def corrected(message):
        await handled.send(message.body)

    async with opened(REALM, host=host, identity=host.identity, outbox="memory") as node:
        await node.queues.of().create("events", {"capture": "orders"})
        node.on_message("orders", durable="audit", retry_delay_s=3)(broken)
        await node.publish_reliably("orders", b"17")
        await failed.wait()
        node.on_message("orders", durable="audit", retry_delay_s=3, replace=True)(corrected)
        with trio.fail_after(60):
            assert await bodies.receive() == b"17"
    assert "did not finish" not in caplog.text, "the old handler leaves its message between two retries"
