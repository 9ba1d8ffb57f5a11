"""The one sender of a QUIC connection: its datagrams leave in order, in batches, and its timers are kept.

py-libp2p sends from every task that has written, and waits between two datagrams, so those of several tasks overtake
each other. The peer takes a late datagram for a lost one, and the congestion window never opens: over 50 ms a stream
was eight times slower than with one sender. Its event loop also learns of a new timer only at its next turn, up to two
seconds later, and it runs five times for one small message. The loop here sleeps until a deadline that others move.
"""

import errno
import math
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import groupby

import trio
from aioquic.quic.connection import NetworkAddress, QuicConnection
from libp2p.transport.quic.connection import QUICConnection
from libp2p.transport.quic.stream import QUICStream

from dep2p.host.scopes import new_scope
from dep2p.host.transports.quic import internals
from dep2p.host.transports.quic.congestion import tolerate_loss
from dep2p.host.transports.quic.mtu import PathMtu, forbid_fragments

_UDP_SEGMENT = 103
"""Linux: the kernel splits one buffer into datagrams of this size (udp(7))."""
_BATCH_BYTES_MAX = 60_000
_BATCH_DATAGRAMS_MAX = 32
_SOCKET_BYTES = 4_194_304
"""The kernel's socket buffer size: one window for 300 ms at 100 Mbit/s. The default holds 90 datagrams."""
_PACE_S = 0.0009
"""The minimum interval between the loop's send passes. Shorter ones cost more than they gain."""
_ACK_DELAY_S = 0.015
"""The ACK delay for a single packet; aioquic promises 25 ms. Two packets are acknowledged at once (RFC 9000, 13.2)."""
_NEWS_S = 0.2
"""The longest wait after an acknowledgement, which may show that a frame of control is lost."""
STALL_S = 0.25
"""Seconds from a first probe timeout until the peer's silence is a stall."""
QUIET_S = 1.2
"""How long a stalled connection holds back its datagrams, unless the peer sends something. Linux sends a host one ICMP
error a second (icmp(7)), and retransmissions would use up the one that a check of the peer's port needs.
"""
_LOOK_S = 2.0
"""The longest sleep of the loop: aioquic's timers are by the wall clock, which may step."""

_NO_SEGMENTS = frozenset({errno.EINVAL, errno.EIO, errno.ENOPROTOOPT, errno.EOPNOTSUPP, errno.EMSGSIZE})
"""Errors from a kernel or driver that does not support UDP segmentation."""

_LOST_ON_THE_WAY = frozenset({errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTUNREACH, errno.ENOBUFS})
"""Errors seen while a machine switches networks. They only lose datagrams, which QUIC retransmits."""

Datagram = tuple[bytes, NetworkAddress]


def batches(datagrams: Iterable[Datagram]) -> Iterator[tuple[list[bytes], NetworkAddress]]:
    """Group datagrams that the kernel can take as one buffer, in order: of one destination, all of one size but the
    last, which may be shorter."""
    for addr, group in groupby(datagrams, key=lambda one: one[1]):
        batch: list[bytes] = []
        size = 0
        for data, _ in group:
            is_full = len(batch) >= _BATCH_DATAGRAMS_MAX or size + len(data) > _BATCH_BYTES_MAX
            if batch and (is_full or len(batch[-1]) != len(batch[0]) or len(data) > len(batch[0])):
                yield batch, addr
                batch, size = [], 0
            batch.append(data)
            size += len(data)
        if batch:
            yield batch, addr


def widen(sock: trio.socket.SocketType) -> None:
    """Let the kernel keep more datagrams for a socket while this process is busy; it gives less than asked for when
    `net.core.rmem_max` is smaller."""
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BYTES)


class _BorrowedSocket(socket.socket):
    """A plain socket on the descriptor of one of trio's, whose own calls would wait. Only trio closes it."""

    def __init__(self, lender: trio.socket.SocketType) -> None:
        super().__init__(lender.family, lender.type, lender.proto, lender.fileno())
        self.setblocking(False)
        self.lender = lender

    def __del__(self) -> None:
        self.detach()


class OneSender:
    """Sends for all tasks of a connection. A turn of sending never waits, so none can overtake another."""

    segments: bool = sys.platform == "linux"
    """Whether the kernel cuts buffers; false from the first time that it refused."""

    def __init__(self, connection: QUICConnection, on_stall: Callable[[float], None] = lambda _quiet_s: None) -> None:
        """``on_stall`` is called with `QUIET_S` once for each silence of the peer that outlasts repeated packets."""
        self._on_stall = on_stall
        self._silent_number = -2
        """The highest packet number received at the time of the last probe timeout."""
        self._stall_s = math.inf
        """The time at which that silence becomes a stall."""
        self._quiet_until_s = -math.inf
        self.datagrams_copied: int = 0
        self.datagrams_too_large: int = 0
        self._connection = connection
        self._quic: QuicConnection = internals.aioquic_of(connection)
        self._control = tolerate_loss(self._quic)
        self._unsent: deque[tuple[list[bytes], NetworkAddress]] = deque()
        """The rest of one turn, while the socket is full; all turns of `QUIET_S`."""
        self._socket: _BorrowedSocket | None = None
        self._error: OSError | None = None
        self._is_building = False
        self._began_s = -math.inf
        self._due_s = math.inf
        """When to send because of what has come, or was written, since the last turn of sending began."""
        self._space = internals.application_space(self._quic)
        self._acknowledged = -1
        """The highest number of a packet that had come by then."""
        internals.set_ack_delay(self._quic, _ACK_DELAY_S)
        self._sleep = new_scope()
        internals.take_over_sending(connection, transmit=self.transmit, run=self.run, on_activity=self.transmit_soon)
        sock = internals.socket_of(connection)
        if sock is not None:
            widen(sock)
        self._mtu = PathMtu(self._quic, self._control)
        self._can_probe = sock is not None and forbid_fragments(sock)

    def write_now(self, stream: QUICStream, data: bytes) -> bool:
        """Send on a stream in this very step. Return False, with nothing done, when its own `write` must do it."""
        # A write from a callback of aioquic would build a second packet with the same number, and so the same nonce.
        if self._is_building or not internals.try_write(self._quic, stream, data):
            return False
        self._take_turn()
        return True

    async def transmit(self) -> None:
        """Send what aioquic has to send at this moment. An error of the socket ends the connection."""
        self._take_turn()
        error, self._error = self._error, None
        if error is not None:
            await internals.fail_connection(self._connection, error)

    def _take_turn(self) -> None:
        self._began_s = trio.current_time()
        self._due_s = math.inf
        lender = internals.socket_of(self._connection)
        if lender is None:
            return
        try:
            sock = self._borrow(lender)
            if self._began_s < self._quiet_until_s and self._space.largest_received_packet == self._silent_number:
                self._unsent += batches(self._build())  # the congestion window bounds them
                self._due_s = self._quiet_until_s
            else:
                self._flush(sock)
                self._unsent += batches(self._build())
                self._flush(sock)
        except BlockingIOError:
            self._due_s = self._began_s + _PACE_S
        except OSError as error:
            self._unsent.clear()
            if error.errno not in _LOST_ON_THE_WAY:
                self._error, self._due_s = error, self._began_s
        internals.refresh_backpressure(self._connection)
        self._arm()

    def _borrow(self, lender: trio.socket.SocketType) -> socket.socket:
        if lender.fileno() < 0:  # its number may already belong to another file
            raise OSError(errno.EBADF, "the socket is closed")
        if self._socket is None or self._socket.lender is not lender:
            self._socket = _BorrowedSocket(lender)
        return self._socket

    def _build(self) -> list[Datagram]:
        self._acknowledged = self._space.largest_received_packet
        if self._space.ack_at is not None:
            self._space.ack_at = 0.0  # aioquic adds an acknowledgement to other frames only when it is due
        before_bytes = self._control.bytes_in_flight
        self._mtu.detect_black_hole()
        self._is_building = True
        try:
            datagrams = self._quic.datagrams_to_send(now=time.monotonic())
        finally:
            self._is_building = False
        path = internals.current_path(self._quic)
        if self._control.bytes_in_flight == before_bytes or not path.is_validated:
            return datagrams  # mere acknowledgements, or an address that may be a victim's (RFC 9000, section 8)
        probes = self._mtu.probe(time.monotonic()) if len(datagrams) > 1 and self._can_probe else []
        if self._control.take_copies(len(datagrams)):
            copies = [each for each in datagrams if each[1] == path.addr]
            self.datagrams_copied += len(copies)
            datagrams += copies
        return datagrams + probes

    def _flush(self, sock: socket.socket) -> None:
        while self._unsent:
            batch, addr = self._unsent[0]
            if sys.platform != "linux" or len(batch) == 1 or not OneSender.segments:
                self._send_each(sock, batch, addr)
            else:
                try:
                    sock.sendmsg(batch, [(socket.IPPROTO_UDP, _UDP_SEGMENT, struct.pack("=H", len(batch[0])))], 0, addr)
                except OSError as error:
                    if error.errno not in _NO_SEGMENTS:
                        raise
                    if self._send_each(sock, batch, addr):  # else their size was the cause
                        OneSender.segments = False
            self._unsent.popleft()

    def _send_each(self, sock: socket.socket, batch: list[bytes], addr: NetworkAddress) -> bool:
        """Send datagrams and take them out of ``batch``. Return False when one was lost as too large to send."""
        before = self.datagrams_too_large
        while batch:
            try:
                sock.sendto(batch[0], addr)
            except OSError as error:
                if error.errno != errno.EMSGSIZE:
                    raise
                self.datagrams_too_large += 1
            del batch[0]
        return self.datagrams_too_large == before

    # Timers

    def transmit_soon(self) -> None:
        """Let the loop send, unless a task does so before: then an acknowledgement rides with its answer."""
        space = self._space
        is_urgent = (
            (space.ack_at is not None and space.largest_received_packet - self._acknowledged >= 2)
            or bool(self._unsent)
            or internals.has_unsent_data(self._quic)
        )
        self._due_s = min(self._due_s, trio.current_time() + (_PACE_S if is_urgent else _NEWS_S))
        internals.refresh_backpressure(self._connection)
        self._arm()

    async def run(self) -> None:
        """Keep the timers of the connection until it is closed."""
        while not self._connection.is_closed:
            timer_s = internals.timer_of(self._quic)
            if timer_s is not None and timer_s <= time.monotonic():
                self._quic.handle_timer(now=time.monotonic())
                if internals.probe_timeouts(self._quic):
                    self._note_silence()
            await internals.take_events(self._connection)
            await self.transmit()
            with new_scope() as self._sleep:
                self._arm()
                await trio.sleep_forever()

    def _note_silence(self) -> None:
        highest, now_s = self._space.largest_received_packet, trio.current_time()
        if highest != self._silent_number:
            self._silent_number, self._stall_s, self._quiet_until_s = highest, now_s + STALL_S, -math.inf
        elif now_s >= self._stall_s:
            self._stall_s, self._quiet_until_s = math.inf, now_s + QUIET_S
            self._on_stall(QUIET_S)

    def _arm(self) -> None:
        timer_s = internals.timer_of(self._quic)
        wait_s = _LOOK_S if timer_s is None else min(_LOOK_S, timer_s - time.monotonic())
        if internals.has_events(self._connection) or self._connection.is_closed:
            wait_s = 0.0
        self._sleep.deadline = min(self._due_s, max(trio.current_time() + wait_s, self._began_s + _PACE_S))
