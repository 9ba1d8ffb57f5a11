"""The layers that carry a connection through web infrastructure: a proxy, TLS and a WebSocket."""

from pathlib import Path
from typing import Final

import trio
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.trio import TrioTCPStream
from msgspec import Struct

from dep2p.base.concurrency.imports import import_in_thread
from dep2p.base.seams import threads
from dep2p.config.proxy import ProxyUrl
from dep2p.errors import ListenError
from dep2p.host.addresses import Address
from dep2p.host.certificate_dates import CertificateDates
from dep2p.host.connections.upgrade import UpgradeError
from dep2p.host.transports.small_segments import PrepareSocket
from dep2p.host.transports.tcp import Prepare, tcp_stream
from dep2p.protocols.addresses.proxy_routes import DialRoute, dial_routes
lazy from dep2p.host.server_tls import ServerTls
lazy from dep2p.host.transports.proxy import open_tunnel
lazy from dep2p.host.transports.tls import TlsClient
lazy from dep2p.host.transports.websocket import WebSocketStream

_TLS: Final = "dep2p.host.transports.tls"
"""Loaded on first use, because OpenSSL takes memory."""


class WebOptions(Struct, frozen=True, kw_only=True):
    """The proxy for dials and the files of secure WebSockets; see the settings of ``[node]``."""

    proxy: ProxyUrl | None = None
    no_proxy: tuple[str, ...] = ()
    proxy_fallback: bool = False
    cert_file: Path | None = None
    key_file: Path | None = None
    ca_file: Path | None = None

    def routes(self, address: Address) -> tuple[DialRoute, ...]:
        """Return the ways in which an address is dialed. The dial to a circuit's relay has routes of its own."""
        if self.proxy is None or address.transport == "circuit":
            return ("direct",)
        return dial_routes(address.text, self.no_proxy, has_fallback=self.proxy_fallback)


async def _websocket() -> "type[WebSocketStream]":
    await import_in_thread("dep2p.host.transports.websocket")  # only hosts that speak it load wsproto
    return WebSocketStream


class WebLayers:
    """Puts the layers that an address names on top of TCP connections."""

    def __init__(self, options: WebOptions) -> None:
        self._options = options
        self._tls_client: TlsClient | None = None
        self._tls_server: ServerTls | None = None
        self._loading = trio.Lock()

    def certificate_dates(self) -> CertificateDates | None:
        """Return the dates of the certificate for secure WebSockets; None without such a listener."""
        return None if self._tls_server is None else self._tls_server.dates()

    async def check_files(self) -> None:
        """Read the file of certificate authorities now, if there is one. Raises ``ValueError``."""
        if self._options.ca_file is not None:
            await self._client()

    async def _client(self) -> "TlsClient":
        async with self._loading:
            if self._tls_client is None:
                await import_in_thread(_TLS)
                from dep2p.host.transports.tls import TlsClient

                self._tls_client = await threads.run_sync(TlsClient, self._options.ca_file)
            return self._tls_client

    async def _secure(self, stream: trio.abc.Stream, name: str) -> trio.abc.Stream:
        return await (await self._client()).secure(stream, name)

    async def tunnel(self, address: Address, prepare: PrepareSocket) -> trio.abc.Stream:
        """Connect to the address's host and port through the proxy. Raises OSError, IOException or UpgradeError."""
        if self._options.proxy is None:
            raise UpgradeError("no proxy is configured")
        return await open_tunnel(self._options.proxy, address, self._secure, prepare)

    async def connect(self, stream: trio.abc.Stream, address: Address) -> ReadWriteCloser:
        """Do the client's handshakes on a connected stream; a failure closes it. Raises OSError or IOException."""
        try:
            if address.tls_name is not None:
                stream = await self._secure(stream, address.tls_name)
            if isinstance(stream, trio.SocketStream):
                raw: ReadWriteCloser = tcp_stream(stream, address.host, address.port)
            else:
                from dep2p.host.transports.tls import TlsConnection  # loaded by the handshake

                raw = TlsConnection(stream, (address.host, address.port))
            return await (await _websocket()).connect(raw, address) if address.transport == "ws" else raw
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise

    async def acceptor(self, address: Address) -> Prepare:
        """Return the server's handshakes for a WebSocket address to listen on. Raises ListenError."""
        websocket = await _websocket()
        if address.tls_name is None:
            return websocket.accept
        if self._options.cert_file is None or self._options.key_file is None:
            raise ListenError(
                f"cannot listen on {address.text} without a certificate: set node.wss_cert_file and node.wss_key_file, "
                "or listen on /ws behind a reverse proxy (docs/howto/behind-a-router.md)"
            )
        await import_in_thread(_TLS)
        await import_in_thread("dep2p.host.server_tls")
        from dep2p.host.transports.tls import TlsConnection

        try:  # this key protects nothing that Noise does not
            server = self._tls_server or ServerTls(
                self._options.cert_file, self._options.key_file, allows_open_key=True
            )
        except OSError as error:
            raise ListenError(str(error)) from None
        self._tls_server = server

        async def accept(tcp: TrioTCPStream) -> ReadWriteCloser:
            secured = trio.SSLStream(tcp.stream, server.context(), server_side=True, https_compatible=True)
            return await websocket.accept(TlsConnection(secured, tcp.get_remote_address()))

        return accept
