"""The client without an event loop, for commands that make one call after the other: a fifth less of their start.

Its sockets block, so its coroutines never yield. Requests, answers and errors take the client's usual way.
"""

import socket
import time
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from typing import Final, TypeVar

import anyio
import anyio.abc

from dep2p.client.http import DaemonAddress, HttpExchange, HttpPool

_BACKLOG_PAUSE_S: Final = 0.05

T = TypeVar("T")


def run_blocking(work: Awaitable[T]) -> T:
    """Run calls over a `BlockingPool` to their end. Raises RuntimeError when they wait for an event loop."""
    steps = work.__await__()
    try:
        next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
    steps.close()
    raise RuntimeError("this command needs an event loop")


class _BlockingStream(anyio.abc.ByteStream):
    """A connection to a Unix socket. Each call raises TimeoutError from the deadline on."""

    def __init__(self, connection: socket.socket, deadline_s: float) -> None:
        self._connection = connection
        self._deadline_s = deadline_s

    def _in_time(self) -> socket.socket:
        left_s = self._deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        self._connection.settimeout(left_s if left_s < 1e6 else None)  # the system takes no endless number
        return self._connection

    def connect(self, path: str) -> None:
        while True:
            try:
                return self._in_time().connect(path)
            except BlockingIOError:  # the listener's backlog is full
                time.sleep(_BACKLOG_PAUSE_S)

    async def receive(self, max_bytes: int = 65_536) -> bytes:
        try:
            if data := self._in_time().recv(max_bytes):
                return data
        except ConnectionError as error:
            raise anyio.BrokenResourceError from error
        raise anyio.EndOfStream

    async def send(self, item: bytes) -> None:
        try:
            self._in_time().sendall(item)
        except ConnectionError as error:
            raise anyio.BrokenResourceError from error

    async def send_eof(self) -> None:
        self._connection.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        self._connection.close()


class BlockingPool(HttpPool):
    """A new connection to a Unix socket for each call. It has no feeds or uploads, which need tasks."""

    def __init__(self, address: DaemonAddress) -> None:
        super().__init__(address)
        self._stream: _BlockingStream | None = None

    @contextmanager
    def whole_call(self, timeout_s: float) -> Generator[object, None, None]:
        with socket.socket(socket.AF_UNIX) as connection:
            self._stream = _BlockingStream(connection, time.monotonic() + timeout_s)
            yield None

    async def take(self) -> HttpExchange:
        stream, self._stream = self._stream, None
        if stream is None:
            raise RuntimeError("this command needs an event loop")
        stream.connect(str(self._address.socket))
        return HttpExchange(stream, self._address.host_header)

    async def give_back(self, exchange: HttpExchange) -> None:
        """Keep nothing: `whole_call` closes the connection."""
