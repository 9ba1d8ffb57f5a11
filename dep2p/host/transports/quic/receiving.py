"""The datagrams of a QUIC listener, taken from the kernel several at a time.

py-libp2p takes one datagram at a time, with four locks and a turn of the event loop for each, answers each one, and
wakes its event loop, which looks for the same work again.
"""

import logging
import socket
import time
from collections.abc import Callable

import trio
from libp2p.transport.quic.connection import QUICConnection
from libp2p.transport.quic.listener import QUICListener

from dep2p.host.transports.quic.internals import (
    SharedSocketConnection,
    aioquic_of,
    connection_by_id,
    has_events,
    is_listening,
    process_packet,
    signal_activity,
    socket_of,
    take_events,
)

logger: logging.Logger = logging.getLogger("dep2p.host")

DATAGRAM_BYTES_MAX = 65_536
DATAGRAMS_AT_ONCE = 16
"""The most datagrams processed before yielding to other tasks: 2 ms of work."""
LIGHT_DATAGRAMS_MAX = 64
LIGHT_PERIOD_S = 0.1
"""The load is light while no more datagrams come in such a time."""
_ANSWER_PASSES = 3
"""Passes of the event loop from a request's bytes to its answer: the reader, the handler, the writer."""
_LONG_HEADER = 0x80
_CONNECTION_ID_BYTES = 8


FindDialed = Callable[[bytes, tuple[str, int]], SharedSocketConnection | None]
"""Returns the dialed connection that a datagram of a sender is for."""


class Load:
    """Says whether a socket's load is light, by the datagrams of this period and of the last one.

    Under a light load the node answers the first requests of a burst before it decrypts the last ones, which costs
    processor time and saves latency. Under a heavy one it works in batches, as a network card does with interrupts.
    """

    def __init__(self) -> None:
        self._period = self._count = self._count_before = 0

    def add(self, now_s: float) -> None:
        """Count a datagram."""
        period = int(now_s / LIGHT_PERIOD_S)
        if period != self._period:
            self._count_before = self._count if period == self._period + 1 else 0
            self._period, self._count = period, 0
        self._count += 1

    @property
    def is_light(self) -> bool:
        """Whether the load was light at the last datagram."""
        return max(self._count, self._count_before) <= LIGHT_DATAGRAMS_MAX


async def receive_datagrams(listener: QUICListener, find_dialed: FindDialed) -> None:
    """Take what comes to the listener's socket until it is closed or this task is cancelled."""
    sock = socket_of(listener)
    if sock is None:
        return
    reader = socket.socket(fileno=socket.dup(sock.fileno()))
    load = Load()
    try:
        reader.setblocking(False)
        while is_listening(listener):
            await trio.lowlevel.wait_readable(reader)
            for connection in await _take(listener, reader, find_dialed, load):
                await _answer(connection)
            if load.is_light and _has_more(reader):
                for _ in range(_ANSWER_PASSES):
                    await trio.lowlevel.checkpoint()
    except trio.ClosedResourceError:
        return
    finally:
        reader.close()


def _has_more(reader: socket.socket) -> bool:
    try:
        reader.recv(1, socket.MSG_PEEK)
    except OSError:
        return False
    return True


async def _take(
    listener: QUICListener, reader: socket.socket, find_dialed: FindDialed, load: Load
) -> list[QUICConnection]:
    """Take the datagrams that wait; return the connections that got some."""
    touched: dict[QUICConnection, None] = {}
    for _ in range(DATAGRAMS_AT_ONCE):
        try:
            data, addr = reader.recvfrom(DATAGRAM_BYTES_MAX)
        except BlockingIOError:
            break
        except OSError as error:  # what the network said of a datagram that was sent before
            logger.debug("the QUIC socket: %s", error)
            continue
        dialed = find_dialed(data, addr)
        if dialed is not None:
            addr = dialed.target  # without the two further parts of an IPv6 sender, which aioquic does not know
        connection = dialed or _established(listener, data)
        if connection is None:
            await process_packet(listener, data, addr)
            continue
        try:
            aioquic_of(connection).receive_datagram(data, addr, now=time.monotonic())
        except Exception as error:  # a library's fault with one datagram ends no other connection
            logger.debug("a datagram from %s is dropped: %r", addr, error)
        touched[connection] = None
        if has_events(connection):  # no acknowledgement, and no copy
            load.add(time.monotonic())
            if load.is_light:
                break
    return list(touched)


def _established(listener: QUICListener, data: bytes) -> QUICConnection | None:
    """Return the connection of a short-header datagram; None for all others, which take the slow path."""
    if len(data) <= _CONNECTION_ID_BYTES or data[0] & _LONG_HEADER:
        return None
    return connection_by_id(listener, data[1 : 1 + _CONNECTION_ID_BYTES])


async def _answer(connection: QUICConnection) -> None:
    try:
        await take_events(connection)
        signal_activity(connection)
    except Exception as error:
        logger.debug("a QUIC connection cannot take what has come: %r", error)
