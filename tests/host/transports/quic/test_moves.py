"""A peer whose QUIC connection outlives a change of its address is told the new one."""

from contextlib import ExitStack, asynccontextmanager

import pytest
import trio
from multiaddr import Multiaddr

from dep2p.host.addresses import parse_address
from dep2p.host.connections import connection as connection_module
from dep2p.host.reachability.observations import Observations

pytestmark = pytest.mark.real

QUIC = "/ip4/127.0.0.1/udp/0/quic-v1"


class Router:
    """Forwards the datagrams of one client to a server, from a port that can change."""

    def __init__(self, nursery, sockets, server_port):
        self._nursery, self._sockets, self._server = nursery, sockets, ("127.0.0.1", server_port)

    async def start(self):
        self._inside = await self._bound()
        await self.change_port()
        self._nursery.start_soon(self._forward_out)
        return address_of(self._inside)

    async def change_port(self):
        self.outside = await self._bound()
        self._nursery.start_soon(self._forward_in, self.outside)

    async def _bound(self):
        socket = self._sockets.enter_context(trio.socket.socket(type=trio.socket.SOCK_DGRAM))
        await socket.bind(("127.0.0.1", 0))
        return socket

    async def _forward_out(self):
        while True:
            data, self._client = await self._inside.recvfrom(65_536)
            await self.outside.sendto(data, self._server)

    async def _forward_in(self, outside):
        while True:
            await self._inside.sendto(await outside.recv(65_536), self._client)


def address_of(socket):
    return f"/ip4/127.0.0.1/udp/{socket.getsockname()[1]}/quic-v1"


@pytest.fixture
def told(monkeypatch):
    """The addresses that the dialing host has been told."""
    found = []

    def take(_self, connection, observed):
        if connection.direction == "outbound":
            found.append(str(Multiaddr(observed)))

    monkeypatch.setattr(Observations, "take", take)
    return found


@asynccontextmanager
async def behind_a_router(open_host):
    """Yield a function that changes the router's port, and returns the new address once the hub has noticed it."""
    async with open_host(listen=[QUIC], trusts=True) as hub, open_host(listen=[QUIC], trusts=True) as home:
        with ExitStack() as sockets:
            async with trio.open_nursery() as nursery:
                router = Router(nursery, sockets, parse_address(hub.listen_addrs()[0]).port)
                stream = await (await home.dial(hub.peer_id, [await router.start()])).open_stream("/echo/1")

                async def move():
                    await router.change_port()
                    while True:
                        await stream.write(b"x")
                        await stream.read()
                        if hub.connections(home.peer_id)[0].seen_addr == address_of(router.outside):
                            return address_of(router.outside)

                await stream.write(b"x")
                await stream.read()
                yield move
                nursery.cancel_scope.cancel()


async def test_a_peer_is_told_each_new_address(open_host, told, eventually, monkeypatch):
    monkeypatch.setattr(connection_module, "TELL_ADDRESS_INTERVAL_S", 0)
    async with behind_a_router(open_host) as move:
        for _ in range(3):
            address = await move()
            await eventually(lambda address=address: address in told, 30)


async def test_a_peer_that_changes_its_port_often_gets_few_messages_and_its_last_address(open_host, told, eventually):
    async with behind_a_router(open_host) as move:
        began_s = trio.current_time()
        for _ in range(40):  # more than the pushes that a peer takes at once
            address = await move()
        await eventually(lambda: told[-1:] == [address], 30)
        pauses = (trio.current_time() - began_s) / connection_module.TELL_ADDRESS_INTERVAL_S
        assert len(told) <= 3 + pauses  # also the first answer, and the push of the hub's handlers
