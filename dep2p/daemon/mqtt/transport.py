"""The bytes of an MQTT client, under TLS and WebSocket where its listener has them."""

import ssl
import sys
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final, Protocol

import trio

from dep2p.daemon.http.listeners import tcp_stream_under
from dep2p.host.transports.client_websocket import accept_websocket

_SUBPROTOCOL: Final = "mqtt"


class ClientBytes(Protocol):
    """The methods raise ``trio.BrokenResourceError``."""

    async def receive_some(self, max_bytes: int, /) -> bytes | bytearray: ...
    async def send_all(self, data: bytes, /) -> None: ...
    async def aclose(self) -> None: ...


def acknowledge_segments(stream: ClientBytes) -> None:
    """Have TCP acknowledge what was read, without waiting for an answer to carry the acknowledgement.

    Most clients leave Nagle's algorithm on, and hold their further messages back until then.
    """
    if sys.platform == "linux" and (tcp := tcp_stream_under(stream)) is not None:
        with suppress(OSError):  # the next read reports a broken connection
            tcp.setsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_QUICKACK, 1)


async def open_transport(
    socket: trio.abc.Stream, context: ssl.SSLContext | None, origins: Collection[str] | None
) -> tuple[ClientBytes, str]:
    """Do the handshakes, and return the stream with the common name of the client's certificate, or "".

    ``origins`` turns on WebSocket. Raises ``trio.BrokenResourceError``, PermissionError.
    """
    stream, name = socket, ""
    if context is not None:
        stream = secured = trio.SSLStream(socket, context, server_side=True, https_compatible=True)
        await secured.do_handshake()
        certificate: dict[str, Any] = secured.getpeercert() or {}
        name = next(
            (value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"), ""
        )
    return stream if origins is None else await accept_websocket(stream, _SUBPROTOCOL, origins), name
