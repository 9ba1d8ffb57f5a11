"""A QUIC handshake and the first streams survive the loss of any datagrams, and an ended connection leaves nothing."""

import gc
import socket
import weakref
from collections import Counter
from collections.abc import Callable, Container
from typing import Any

import pytest
import trio

from dep2p.base.limits import Limits
from dep2p.host.addresses import parse_address

pytestmark = pytest.mark.real
QUIC = "/ip4/127.0.0.1/udp/0/quic-v1"


async def carry(port: int, side: str, lost: Container[int], task_status: trio.TaskStatus[str]) -> None:
    """Carry datagrams between a client and ``port``, but for those of ``side`` with the numbers ``lost``."""
    server = client = ("127.0.0.1", port)
    seen = Counter[str]()
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind(("127.0.0.1", 0))
        task_status.started(f"/ip4/127.0.0.1/udp/{sock.getsockname()[1]}/quic-v1")
        while True:
            data, sender = await sock.recvfrom(65_536)
            origin = "server" if sender == server else "client"
            client = client if origin == "server" else sender
            if origin != side or seen[origin] not in lost:
                await sock.sendto(data, client if origin == "server" else server)
            seen[origin] += 1


async def until(condition: Callable[[], object], pause_s: float = 0.02) -> None:
    with trio.fail_after(20):
        while not condition():  # noqa: ASYNC110 - no event tells of it
            await trio.sleep(pause_s)


@pytest.mark.long_except("range(0, 3)-client", "range(2, 5)-server")
@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("lost", [range(first, first + count) for first in range(3) for count in (1, 3, 7)], ids=str)
async def test_the_first_streams_survive_lost_datagrams(open_host: Any, side: str, lost: range) -> None:
    limits = Limits(handshake_timeout_s=20.0, dial_timeout_s=20.0, stream_open_timeout_s=20.0)
    async with (
        open_host(listen=[QUIC], limits=limits) as one,
        open_host(listen=[QUIC], limits=limits) as other,
        trio.open_nursery() as nursery,
    ):
        address = await nursery.start(carry, parse_address(other.listen_addrs()[0]).port, side, lost)
        stream = await (await one.dial(other.peer_id, [address])).open_stream("/echo/1")
        await stream.write(b"hello")
        assert await stream.read() == b"hello"
        await until(lambda: one.peer_agent(other.peer_id) and other.peer_agent(one.peer_id))
        nursery.cancel_scope.cancel()


@pytest.mark.long_except("shared-socket-server")
@pytest.mark.parametrize("closing", ["client", "server"])
@pytest.mark.parametrize("listen", [[], [QUIC]], ids=["own-socket", "shared-socket"])
async def test_an_ended_connection_is_freed_on_both_sides(open_host: Any, closing: str, listen: list[str]) -> None:
    async with open_host(listen=listen) as one, open_host(listen=[QUIC, QUIC]) as other:
        made: list[weakref.ref[object]] = []
        for address in other.listen_addrs() * 8:
            await one.dial(other.peer_id, [address])
            await one.ping(other.peer_id)
            made += [weakref.ref(each._muxer._quic._quic) for each in one.connections() + other.connections()]
            # Both, since a goodbye is one datagram that a busy machine may not send in time.
            for host, peer in [(one, other), (other, one)][:: 1 if closing == "client" else -1]:
                await host.disconnect(peer.peer_id)

        def are_freed() -> bool:
            gc.collect()
            return sum(each() is not None for each in made) < 8  # of 32; a few loops still name their last one

        await until(are_freed, 1.1)
