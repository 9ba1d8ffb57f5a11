"""An HTTP listener of [nsq]: TLS, the name in a client's certificate, and few slots for clients without a token."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from dep2p.daemon.asgi import Receive, Scope, Send
from dep2p.daemon.bounds import ControlBounds
from dep2p.daemon.http.client_listeners import ClientListener
from dep2p.daemon.http.remote import TlsStream
from dep2p.daemon.http.server import HttpServer
from dep2p.daemon.nsq.http import HttpCaller, NsqHttp
from dep2p.host.server_tls import ServerTls

_STRANGER_S: Final = 30.0
"""How long a connection may stay open without a token."""
_UNPROVEN_SHARE: Final = 4
"""Connections without a token may use one in this many slots."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpListener:
    """Serves nsqd's or nsqlookupd's HTTP API on one listener."""

    listener: ClientListener
    app: NsqHttp
    server: HttpServer
    counts: Counter[str]
    tls: ServerTls | None
    is_lookupd: bool

    async def serve(self) -> None:
        """Take connections until cancelled."""
        unproven: dict[trio.CancelScope, None] = {}

        async def handle(stream: trio.SocketStream) -> None:
            scope = trio.CancelScope()

            def proven() -> None:
                unproven.pop(scope, None)
                scope.deadline = math.inf

            if self.listener.demands.token:
                self._make_room(unproven, self.server.bounds)
                unproven[scope] = None
                scope.deadline = trio.current_time() + _STRANGER_S
            try:
                with scope:
                    await self._serve_one(stream, proven)
            finally:
                unproven.pop(scope, None)

        await trio.serve_listeners(handle, [self.listener.socket])

    def _make_room(self, unproven: dict[trio.CancelScope, None], bounds: ControlBounds) -> None:
        if len(unproven) > bounds.connections_max // _UNPROVEN_SHARE:
            oldest = next(iter(unproven))
            del unproven[oldest]
            oldest.cancel()
            self.counts["connections_ended_idle"] += 1

    async def _serve_one(self, socket: trio.SocketStream, proven: Callable[[], None]) -> None:
        stream: trio.abc.HalfCloseableStream = socket
        name = ""
        if self.tls is not None:
            secured = trio.SSLStream(socket, self.tls.context(), server_side=True, https_compatible=True)
            try:
                with trio.fail_after(self.server.bounds.tls_handshake_timeout_s):
                    await secured.do_handshake()
            except trio.BrokenResourceError, trio.TooSlowError:
                self.counts["tls_handshakes_failed"] += 1
                return
            stream = TlsStream(secured)
            if certificate := secured.getpeercert():
                subject = [field for part in certificate["subject"] for field in part]
                name = next((str(value) for key, value in subject if key == "commonName"), "")
        caller = HttpCaller(
            demands=self.listener.demands,
            has_tls=self.tls is not None,
            is_at_lookupd=self.is_lookupd,
            certified_name=name,
            on_proven=proven,
        )

        async def app(scope: Scope, receive: Receive, send: Send) -> None:
            await self.app(scope, receive, send, caller)

        await self.server.handle(app, stream)
