"""Plain TCP between two machines: one connection that is echoed and one whose bytes are counted."""

import time
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import trio

from bench.sides.interface import Arrivals, DialTimes, Send

_ECHO = b"e"
_COUNT = b"c"
_READ_BYTES = 262_144


class PlainServer:
    """Does with a connection as its first byte says."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.arrivals = Arrivals()

    async def answer(self, stream: trio.SocketStream) -> None:
        """Serve one connection."""
        kind = await stream.receive_some(1)
        while data := await stream.receive_some(_READ_BYTES):
            if kind == _ECHO:
                await stream.send_all(data)
            else:
                self.arrivals.add(1, len(data))


class PlainClient:
    """Two connections."""

    def __init__(self, echoed: trio.SocketStream, counted: trio.SocketStream) -> None:
        self._echoed = echoed
        self._counted = counted
        self._unsent = bytearray()
        self._has_unsent = trio.Event()
        self._waiting: deque[tuple[int, trio.Event]] = deque()

    async def request(self, data: bytes) -> bytes:
        """Wait until as many bytes have come back. The requests of one moment leave in one write."""
        answered = trio.Event()
        self._waiting.append((len(data), answered))
        self._unsent += data
        self._has_unsent.set()
        await answered.wait()
        return data

    async def write_requests(self) -> None:
        """Run until cancelled."""
        while True:
            await self._has_unsent.wait()
            data, self._unsent, self._has_unsent = self._unsent, bytearray(), trio.Event()
            await self._echoed.send_all(data)

    async def read_answers(self) -> None:
        """Run until the server closes."""
        received_bytes = 0
        async for data in self._echoed:
            received_bytes += len(data)
            while self._waiting and self._waiting[0][0] <= received_bytes:
                size_bytes, answered = self._waiting.popleft()
                received_bytes -= size_bytes
                answered.set()

    @asynccontextmanager
    async def open_notify(self) -> AsyncGenerator[Send]:
        """Bytes that are counted."""
        yield self._counted.send_all

    def open_bulk(self) -> AbstractAsyncContextManager[Send]:
        """The same."""
        return self.open_notify()


class PlainSide:
    """Sockets and nothing else: no identity, no encryption, no multiplexing."""

    def __init__(self, host: str) -> None:
        """``host``: the address of this machine."""
        self._host = host

    @asynccontextmanager
    async def serve(self, secret: str) -> AsyncGenerator[PlainServer]:
        """Listen on a free port."""
        listeners = await trio.open_tcp_listeners(0, host=self._host)
        port: int = listeners[0].socket.getsockname()[1]
        server = PlainServer(f"{self._host} {port}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(trio.serve_listeners, server.answer, listeners))
            yield server
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def connect(self, secret: str, address: str, *, listen: bool = True) -> AsyncGenerator[PlainClient]:
        """Connect to ``address``, a host and a port."""
        host, port = address.split()
        async with (
            await trio.open_tcp_stream(host, int(port)) as echoed,
            await trio.open_tcp_stream(host, int(port)) as counted,
            trio.open_nursery() as nursery,
        ):
            await echoed.send_all(_ECHO)
            await counted.send_all(_COUNT)
            client = PlainClient(echoed, counted)
            nursery.start_soon(client.write_requests)
            nursery.start_soon(client.read_answers)
            yield client
            nursery.cancel_scope.cancel()

    async def dial_fresh(self, secret: str, address: str) -> DialTimes:
        """A socket's connect and one round trip."""
        began_s = time.monotonic()
        async with self.connect(secret, address) as client:
            usable_s = time.monotonic()
            await client.request(b"first")
            return DialTimes((usable_s - began_s) * 1_000, (time.monotonic() - began_s) * 1_000)
