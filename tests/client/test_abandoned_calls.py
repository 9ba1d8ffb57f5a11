"""What one side of a request or a stream sees when the other gives up."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import HandlerError, Node, Realm, StreamClosedError
from dep2p.client import Client
from dep2p.errors import is_deliberate
from dep2p.testing import MemoryNetwork


@asynccontextmanager
async def client_and_node():
    network, realm = MemoryNetwork(), Realm.generate("team")
    one, other = network.host(), network.host()
    async with (
        Node.open(realm, host=one, identity=one.identity) as node,
        Client.embedded(realm, host=other, identity=other.identity, bootstrap=node.listen_addrs()) as client,
    ):
        await trio.sleep(3)
        yield client, node


async def test_a_failed_stream_is_no_lost_one(autojump_clock):
    async with client_and_node() as (client, node):

        @client.on_stream("statement")
        async def statement(stream):
            raise HandlerError("no such account", app_code="missing")

        await client.handlers_ready()
        for opener in (client, node):
            with pytest.raises(HandlerError) as caught:
                async with opener.stream(await client.peer_id(), "statement") as stream:
                    await stream.receive()
            assert not isinstance(caught.value, StreamClosedError) and not is_deliberate(caught.value)
            assert caught.value.app_code == "missing"


async def test_the_handler_of_an_abandoned_request_is_cancelled(autojump_clock):
    steps = []
    async with client_and_node() as (client, node):

        @client.on_request("transfer")
        async def transfer(request):
            for step in ("debit", "credit"):
                steps.append(step)
                await trio.sleep(3)

        await client.handlers_ready()
        with trio.move_on_after(1):
            await node.request(await client.peer_id(), "transfer", b"", timeout_s=5)
        await trio.sleep(10)
    assert steps == ["debit"]
