"""Small TCP segments towards hosts where a connection went silent: a path may drop large packets without an error.

Where a tunnel on the path takes packets of 1,400 bytes and its errors (ICMP "fragmentation needed") are filtered, the
handshake passes and the first full segment is sent again and again, for good. Linux finds that out by itself only with
`net.ipv4.tcp_mtu_probing`, which is off by default, and a program cannot turn it on for a socket. So a dial after such
an end names segments that any path of IPv6 carries; the peer's segments keep to that as well. QUIC finds the size
by probes.
"""

import logging
import socket
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.host.connections.connection import PeerConnection
from dep2p.host.counters import Counters
from dep2p.host.interface import LIVENESS_LOST, HostEvent, PeerDisconnected
from dep2p.protocols.addresses.dialable import dial_target
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.host")

SEGMENT_BYTES: Final = 1_220
"""A packet of 1,280 bytes, the least that every link of IPv6 carries (RFC 8200, section 5), without both headers."""
KEPT_S: Final = 3_600.0
"""After this many seconds full-size segments are tried again: the path may have changed, or the peer was just down."""
STALLED_S: Final = 2.0
"""A handshake that fails after this long may have lost a large packet, such as that of a TLS certificate."""
HOSTS_MAX: Final = 256
"""Remembered hosts; the oldest goes first."""

_MAXSEG: Final[int | None] = getattr(socket, "TCP_MAXSEG", None)

PrepareSocket = Callable[[socket.socket | trio.socket.SocketType], None]
"""Sets options of a socket before it is connected."""


class SmallSegments:
    """The hosts towards which dials use small segments."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._until_s: FIFOCache[str, float] = FIFOCache(HOSTS_MAX)
        self._suspect_until_s: FIFOCache[PeerId, float] = FIFOCache(HOSTS_MAX)

    def on_event(self, event: HostEvent) -> None:
        """Note the host of a TCP connection over which nothing has come any more."""
        if not isinstance(event, PeerDisconnected):
            return
        connection = event.connection
        if event.reason == LIVENESS_LOST:
            self.note(connection.remote_addr)
        elif (
            isinstance(connection, PeerConnection)
            and connection.direction == "outbound"
            and connection.may_have_timed_out
        ):
            # The peer's probe may fail before ours. One such end is more likely a crash.
            now_s = trio.current_time()
            if now_s < self._suspect_until_s.pop(connection.peer, now_s):
                self.note(connection.remote_addr)
            self._suspect_until_s[connection.peer] = now_s + KEPT_S

    def note(self, remote_addr: str) -> None:
        """Use small segments towards the host of a multiaddr; not of one of QUIC, and not of a relayed one."""
        target = dial_target(remote_addr)
        if target is None or "/tcp/" not in remote_addr or "/p2p-circuit" in remote_addr:
            return
        self._until_s[target.host] = trio.current_time() + KEPT_S
        logger.debug("%s went silent: the next dials there use small segments", target.host)

    @contextmanager
    def dialing(self, addr: str) -> Generator[PrepareSocket]:
        """Wrap a dial and its handshakes, and note the host if they stall. Yields what prepares the dial's sockets."""
        began_s = trio.current_time()
        try:
            yield self.preparer(addr)
        except BaseException:
            if trio.current_time() - began_s >= STALLED_S:
                self.note(addr)
            raise

    def preparer(self, addr: str) -> PrepareSocket:
        """Return what prepares the sockets of a dial. Use it alone where all packets of the handshake are small."""
        return partial(self._prepare, addr)

    def _prepare(self, addr: str, sock: socket.socket | trio.socket.SocketType) -> None:
        target = dial_target(addr)
        if target is None or _MAXSEG is None or self._until_s.get(target.host, 0.0) <= trio.current_time():
            return
        with suppress(OSError):  # a system that does not let programs choose
            sock.setsockopt(socket.IPPROTO_TCP, _MAXSEG, SEGMENT_BYTES)
            self._counters.add("dial_small_segments")
