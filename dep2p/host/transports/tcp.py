"""Listening sockets: each address is bound for real or fails with a sentence; nothing listens on after the host ended.

py-libp2p's TCP listener sets SO_REUSEPORT (a second daemon on the same port silently takes half of the connections),
swallows failures, and lives on in a system task. These sockets are bound without it and belong to the host's nursery;
`ListeningPorts` shares their port with dials.
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable

import trio
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.trio import TrioTCPStream

from dep2p.base.system.sockets import OWN_PORT, tcp_silent_s
from dep2p.errors import ListenError
from dep2p.host.addresses import Address, parse_address, socket_address, socket_family
from dep2p.host.connections.accept_pacing import AcceptPacing
from dep2p.host.connections.dialer import STAGGER_S
from dep2p.host.counters import Counters
from dep2p.host.transports.small_segments import PrepareSocket

logger: logging.Logger = logging.getLogger("dep2p.host")

BACKLOG = 4_096
_OUT_OF_RESOURCES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
_OUT_OF_RESOURCES_PAUSE_S = 0.1
_COMPLAIN_INTERVAL_S = 60.0

Prepare = Callable[[TrioTCPStream], Awaitable[ReadWriteCloser]]
"""A step before the upgrade, within its time limit, such as the WebSocket handshake."""

Accept = Callable[[TrioTCPStream, str, Prepare | None], Awaitable[None]]
"""Takes an inbound transport connection and its remote multiaddr; never raises for what the remote does."""


def tcp_stream(stream: trio.SocketStream, host: str, port: int) -> TrioTCPStream:
    """Make py-libp2p's TCP stream with its remote address, which it does not find by itself for IPv6."""
    wrapped = TrioTCPStream(stream)  # no subclass: Noise reads the socket directly only for this very type
    wrapped.get_remote_address = lambda: (host, port)  # type: ignore[method-assign]
    return wrapped


def listenable(text: str) -> Address:
    """Parse an address to listen on. Raises ListenError."""
    try:
        address = parse_address(text)
    except ValueError as error:
        raise ListenError(f"cannot listen on {text}: {error}") from None
    if address.transport == "circuit":
        raise ListenError(f"cannot listen on {text}: a relayed address is reserved at the relay (node.relay)")
    if address.family == "dns":
        raise ListenError(f"cannot listen on {text}: give an IP address of this machine, or /ip4/0.0.0.0 for all")
    return address


def has_ipv6() -> bool:
    """Whether this process can bind IPv6 sockets; a kernel option or a sandbox may forbid them."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.bind(("::", 0))
    except OSError:
        return False
    return True


def listen_error(address: Address, error: OSError) -> ListenError:
    """Return the ListenError for a failed bind: its address, its cause, and a remedy."""
    kind = "UDP" if address.transport == "quic" else "TCP"
    match error.errno:
        case errno.EADDRINUSE:
            why = (
                f"{kind} port {address.port} is taken by another process, maybe another daemon: stop it, "
                "or choose another port (0 picks a free one)"
            )
        case errno.EACCES | errno.EPERM:
            why = f"this user may not bind {kind} port {address.port}: choose 1024 or higher"
        case errno.EADDRNOTAVAIL:
            why = f"{address.host} is not an address of this machine: use one that `ip address` shows, or a wildcard"
        case errno.EAFNOSUPPORT:
            why = "this machine has no IPv6: listen on /ip4/… instead"
        case _:
            why = f"{error.strerror or error}"
    return ListenError(f"cannot listen on {address.text}: {why}")


async def bind(address: Address, kind: socket.SocketKind) -> trio.socket.SocketType:
    """Bind a socket of the exclusive kind. Raises ListenError."""
    try:
        sock = trio.socket.socket(socket_family(address), kind)
    except OSError as error:
        raise listen_error(address, error) from error
    try:
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(*OWN_PORT)
        if address.family == "ip6":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        await sock.bind((address.host, address.port))
        if kind == socket.SOCK_STREAM:
            sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        raise listen_error(address, error) from error
    except BaseException:
        sock.close()
        raise
    return sock


class TCPListener:
    """One listening TCP socket."""

    def __init__(
        self,
        listener: trio.SocketListener,
        suffix: str,
        accept: Accept,
        prepare: Prepare | None,
        counters: Counters,
    ) -> None:
        self._listener = listener
        self._suffix = suffix
        self._accept = accept
        self._prepare = prepare
        self._counters = counters
        host, port = listener.socket.getsockname()[:2]
        self.address: Address = parse_address(socket_address(str(host), int(port), suffix))

    @property
    def socket(self) -> trio.socket.SocketType:
        """The socket that listens."""
        return self._listener.socket

    async def serve(self, pacing: AcceptPacing) -> None:
        """Accept until cancelled; closes the socket at the end."""
        try:
            async with trio.open_nursery() as nursery:
                complain_s = trio.current_time()
                while True:
                    await pacing.wait()
                    try:
                        stream = await self._listener.accept()
                    except OSError as error:
                        if error.errno not in _OUT_OF_RESOURCES:
                            raise
                        self._counters.add("accept_out_of_resources")
                        if trio.current_time() >= complain_s:  # logging this ten times a second would fill the disk too
                            logger.error("accepting on %s: %s; trying again", self.address.text, error)
                            complain_s = trio.current_time() + _COMPLAIN_INTERVAL_S
                        await trio.sleep(_OUT_OF_RESOURCES_PAUSE_S)
                    else:
                        nursery.start_soon(self._handle, stream, pacing)
        finally:
            self.close()

    async def _handle(self, stream: trio.SocketStream, pacing: AcceptPacing) -> None:
        if pacing.is_too_late(lambda: tcp_silent_s(stream.socket.getsockopt)):
            self._counters.add("inbound_deferred")
            stream.socket.close()
            return
        try:
            host, port = stream.socket.getpeername()[:2]
        except OSError:  # gone before we looked
            self._counters.add("inbound_gone_before_handshake")
            stream.socket.close()
            return
        raw = tcp_stream(stream, str(host), int(port))
        await self._accept(raw, socket_address(str(host), int(port), self._suffix), self._prepare)

    def close(self) -> None:
        """Stop listening at once."""
        self._listener.socket.close()


async def open_tcp_listener(
    address: Address, accept: Accept, counters: Counters, *, suffix: str = "tcp", prepare: Prepare | None = None
) -> TCPListener:
    """Listen on a TCP port. Raises ListenError."""
    sock = await bind(address, socket.SOCK_STREAM)
    return TCPListener(trio.SocketListener(sock), suffix, accept, prepare, counters)


async def open_named(host: str, port: int, prepare: PrepareSocket) -> trio.SocketStream:
    """Dial a TCP port of a host with any number of addresses, each a little after the one before (RFC 8305).

    ``trio.open_tcp_stream`` cannot set options before it connects. Raises OSError that says why.
    """
    targets = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    other = [each for each in targets if each[0] != targets[0][0]]
    errors: list[OSError] = []
    opened: list[trio.SocketStream] = []

    async def attempt(ip: str, failed: trio.Event) -> None:
        try:
            opened.append(await _open_ip(ip, port, prepare))
            nursery.cancel_scope.cancel()
        except OSError as error:
            errors.append(error)
            failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for ip in dict.fromkeys(str(each[4][0]) for each in [*targets[:1], *other[:1], *targets]):
                failed = trio.Event()
                nursery.start_soon(attempt, ip, failed)
                with trio.move_on_after(STAGGER_S):
                    await failed.wait()
        if not opened:
            raise errors[0] if errors else OSError(f"{host} has no address")
        return opened.pop(0)
    finally:
        for stream in opened:
            stream.socket.close()


async def _open_ip(ip: str, port: int, prepare: PrepareSocket) -> trio.SocketStream:
    sock = trio.socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM)
    try:
        prepare(sock)
        await sock.connect((ip, port))
        return trio.SocketStream(sock)
    except BaseException:
        sock.close()
        raise


async def connect_tcp(address: Address, prepare: PrepareSocket) -> TrioTCPStream:
    """Dial a TCP port. Raises OSError that says why."""
    connect = open_named if address.family == "dns" else _open_ip
    return tcp_stream(await connect(address.host, address.port, prepare), address.host, address.port)
