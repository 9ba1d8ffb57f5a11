"""`Client.embedded` under asyncio and trio, on a network in memory."""

import anyio
import anyio.lowlevel
import pytest
import trio

from dep2p import Realm
from dep2p.client import Client
from dep2p.embedded import guest

REALM = Realm.from_psk(b"k" * 32, "team")


@pytest.fixture(params=["asyncio", "asyncio with trio's own guest mode", "trio"])
def run(request, monkeypatch):
    if "own" in request.param:
        monkeypatch.setattr(guest._Scheduler, "of", lambda tick: None)

    def run(main):
        async def bounded():
            with anyio.fail_after(60):
                await main()

        anyio.run(bounded, backend=request.param.split()[0])
        assert not trio.lowlevel.in_trio_run()

    return run


@pytest.mark.real
def test_two_nodes_of_one_program_exchange_requests_publishes_and_queued_messages(run):
    async def main():
        async with Client.embedded(REALM) as server:

            @server.on_request("echo")
            async def echo(request):
                await anyio.lowlevel.checkpoint()
                return request.body

            await server.handlers_ready()
            async with Client.embedded(REALM, bootstrap=await server.listen_addrs()) as client:
                peer = await server.peer_id()
                assert await client.request(peer, "echo", b"x" * 500_000) == b"x" * 500_000
                async with server.subscribe("news") as messages:
                    await client.publish("news", b"first", on_no_peers="queue")
                    for number in range(500):
                        await client.publish_buffered("news", b"%d" % number)
                    bodies = [(await anext(messages)).body for _ in range(501)]
                assert bodies == [b"first", *(b"%d" % number for number in range(500))]

    run(main)
