"""The HTTP/1.1 server of the control API and of nsqd's API: any number of connections up to a limit, cut at the end.

docs/design/daemon.md says why it is a server of our own.
"""

import logging
from collections.abc import Sequence

import trio

from dep2p.base.flag import Flag
from dep2p.base.system.sockets import UNIX_FAMILY, peer_process
from dep2p.daemon.asgi import ASGIApp
from dep2p.daemon.bounds import ControlBounds
from dep2p.daemon.http.connection import HttpConnection
from dep2p.protocols.fairness.shares import MemberShares

_logger = logging.getLogger("dep2p.daemon.http")
_BUSY_BODY = (
    b'{"code":"D3008","status":503,"detail":"too many connections are open: close some, or raise '
    b'control_connections_max in [limits], or for NSQ clients connections_max in [nsq]"}'
)
_BUSY = (
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\ncontent-length: %d\r\n"
    b"connection: close\r\n\r\n%b" % (len(_BUSY_BODY), _BUSY_BODY)
)


def _program_of(stream: trio.abc.HalfCloseableStream) -> int:
    """Return the process id of a Unix socket's client; 0 for all others, which count as one program."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != UNIX_FAMILY:
        return 0
    return peer_process(stream.socket.fileno())


class HttpServer:
    """Serves one ASGI application on any number of listeners."""

    def __init__(self, bounds: ControlBounds) -> None:
        self.bounds = bounds
        self._connections: dict[HttpConnection, None] = {}
        self._places: MemberShares[int] = MemberShares(bounds.connections_max)
        """Connections by the process id of their program."""
        self._is_ending = False
        self.refused: int = 0
        self._none_open = Flag(trio.Event)

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return len(self._connections)

    async def serve(self, app: ASGIApp, listeners: Sequence[trio.abc.Listener[trio.abc.HalfCloseableStream]]) -> None:
        """Take connections until cancelled; then every connection is cut."""

        async def handle(stream: trio.abc.HalfCloseableStream) -> None:
            await self.handle(app, stream)

        await trio.serve_listeners(handle, list(listeners))

    async def handle(self, app: ASGIApp, stream: trio.abc.HalfCloseableStream) -> None:
        """Serve one connection until it ends. Never raises because of the client."""
        program = _program_of(stream)
        if not self._places.may_take(program):
            self.refused += 1
            with trio.move_on_after(self.bounds.linger_timeout_s):
                try:
                    await stream.send_all(_BUSY)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    _logger.debug("a refused client hung up")
            await trio.aclose_forcefully(stream)
            return
        connection = HttpConnection(app, stream, self.bounds)
        if self._is_ending:
            connection.end_keep_alive()
        self._connections[connection] = None
        self._places.take(program)
        try:
            await connection.run()
        finally:
            self._connections.pop(connection, None)
            self._places.release(program)
            if not self._connections:
                self._none_open.set()

    async def wait_closed(self) -> None:
        """Wait until no connection is open."""
        while self._connections:
            self._none_open.clear()
            await self._none_open.wait()

    def end_keep_alive(self) -> None:
        """Close connections after their present answer from now on; close idle ones at once."""
        self._is_ending = True
        for connection in list(self._connections):
            connection.end_keep_alive()
