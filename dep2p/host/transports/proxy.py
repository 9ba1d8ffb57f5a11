"""TCP connections through an HTTP or SOCKS5 proxy. The proxy resolves names: a closed network often has no DNS."""

import base64
import re
from collections.abc import Awaitable, Callable
from typing import Final

import trio
lazy from python_socks import ProxyError, ProxyType
lazy from python_socks.async_.trio import Proxy

from dep2p.base.concurrency.imports import import_in_thread
from dep2p.config.proxy import ProxyUrl
from dep2p.errors.outside_text import one_line
from dep2p.host.addresses import Address
from dep2p.host.connections.dialer import failure_reason
from dep2p.host.connections.upgrade import UpgradeError
from dep2p.host.transports.small_segments import PrepareSocket
from dep2p.host.transports.tcp import open_named

Secure = Callable[[trio.abc.Stream, str], Awaitable[trio.abc.Stream]]
"""Starts TLS with the server of a name."""

_HEAD_BYTES_MAX: Final = 16_384
_STATUS: Final = re.compile(rb"HTTP/1\.[01] (\d{3})")
_ADVICE: Final = {
    403: "it forbids this host or port; many proxies allow only port 443",
    407: "it needs a user name and password for Basic authentication, as in http://USER:PASSWORD@HOST:PORT",
}


async def open_tunnel(proxy: ProxyUrl, address: Address, secure: Secure, prepare: PrepareSocket) -> trio.abc.Stream:
    """Return a stream to the host and port of ``address``. Raises OSError, IOException or UpgradeError."""
    try:
        tcp = await open_named(proxy.host, proxy.port, prepare)
    except OSError as error:
        raise UpgradeError(f"cannot connect to the proxy: {failure_reason(error)}") from None
    stream = await secure(tcp, proxy.host) if proxy.kind == "https" else tcp
    try:
        if proxy.kind == "socks5":
            await _socks_connect(tcp, proxy, address)
        else:
            await _http_connect(stream, proxy, address.authority)
    except BaseException as error:
        await trio.aclose_forcefully(stream)
        if isinstance(error, trio.BrokenResourceError):
            raise UpgradeError("the proxy closed the connection") from None
        raise
    return stream


async def _http_connect(stream: trio.abc.Stream, proxy: ProxyUrl, authority: str) -> None:
    """python-socks also speaks CONNECT, but takes a single read for the whole response."""
    lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
    if proxy.user or proxy.password:
        login = base64.b64encode(f"{proxy.user}:{proxy.password}".encode(errors="surrogateescape"))
        lines.append(f"Proxy-Authorization: Basic {login.decode()}")
    await stream.send_all("\r\n".join([*lines, "", ""]).encode())
    head = bytearray()
    while not head.endswith((b"\n\r\n", b"\n\n")) and len(head) < _HEAD_BYTES_MAX:
        byte = await stream.receive_some(1)  # what follows the head belongs to the peer
        if not byte:
            break
        head += byte
    found = _STATUS.match(head)
    if found is None or len(head) >= _HEAD_BYTES_MAX:
        raise UpgradeError("the proxy did not answer in HTTP: check the scheme and port of its URL")
    status = int(found[1])
    if status // 100 != 2:
        raise UpgradeError(f"status {status}: {_ADVICE.get(status, 'it could not connect to the peer')}")


async def _socks_connect(tcp: trio.SocketStream, proxy: ProxyUrl, address: Address) -> None:
    await import_in_thread("python_socks.async_.trio")

    class Connected(Proxy):
        """A first hop that hands over our socket: python-socks cannot set options on its own."""

        async def connect(self, *_args: object, **_kwargs: object) -> trio.socket.SocketType:
            return tcp.socket

    first = Connected(ProxyType.SOCKS5, proxy.host, proxy.port)
    client = Proxy(
        ProxyType.SOCKS5, proxy.host, proxy.port, proxy.user or None, proxy.password, rdns=True, forward=first
    )
    try:
        await client.connect(address.ascii_host, address.port)
    except ProxyError as error:
        raise UpgradeError(one_line(str(error))) from None
    except AssertionError:  # python-socks asserts that it has a login when the server asks for one
        raise UpgradeError("it needs a user name and password, as in socks5://USER:PASSWORD@HOST:PORT") from None
