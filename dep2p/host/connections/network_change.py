"""Ends the connections that a change of this machine's network has cut, where TCP would wait for minutes."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

import trio

from dep2p.errors import ProtocolNotSupportedError, RequestTimeoutError, StreamClosedError
from dep2p.host.connections.connection import PeerConnection
from dep2p.host.connections.loss_text import SILENT_SINCE_CHANGE
from dep2p.host.connections.ping import PingClient
from dep2p.host.interface import Connection, with_round_trips
from dep2p.types import PeerId

PROBE_AGAIN_S: Final = 1.2
"""The ping timeout after a network change."""
PROBES_AT_ONCE: Final = 256
RETURN_WAIT_S: Final = 10.0
"""How much longer a connection may stay silent if its path can return. TCP's retransmissions back off meanwhile."""
_ROUTE_CHECK_S: Final = 0.1


class ChangeProbes:
    """Probes a host's connections after each change.

    A silent connection ends at once if this machine has moved to another address. It gets `RETURN_WAIT_S` more if the
    machine has lost its address, as when Wi-Fi reconnects, or has kept it and calls would fail with the connection.
    """

    def __init__(
        self, pings: PingClient, has_calls: Callable[[Connection], bool], on_probed: Callable[[], None]
    ) -> None:
        """``on_probed``: called when connections may have ended, so that their peers are dialed again."""
        self._pings = pings
        self._has_calls = has_calls
        self._on_probed = on_probed
        self._awaited: set[PeerConnection] = set()

    async def run(self, connections: Sequence[PeerConnection], what: str, *, has_slept: bool = False) -> None:
        """Probe after the change ``what``. ``has_slept``: for so long that the peers have given up, so none waits."""
        carried: defaultdict[PeerId, list[PeerConnection]] = defaultdict(list)
        direct: list[PeerConnection] = []
        for each in connections:
            if (circuit := each.circuit) is not None:
                carried[circuit.relay].append(each)  # it ends with its carrier
            elif each.leaf_end != "remote":  # a remote leaf pays for the probe, and cannot be redialed
                direct.append(each)
        slots = trio.CapacityLimiter(PROBES_AT_ONCE)
        doubtful: list[PeerConnection] = []

        async def probe(connection: PeerConnection) -> None:
            was_cut = connection.route is not None and connection.route.source_now() is None
            async with slots:
                if await self._answers(connection, with_round_trips(PROBE_AGAIN_S, 2, connection)):
                    return
            if not has_slept and self._may_return(connection, carried[connection.peer], was_cut=was_cut):
                doubtful.append(connection)
            else:
                _end(connection, what)

        async with trio.open_nursery() as nursery:
            for each in direct:
                if has_slept or each not in self._awaited:  # the address that returns is a change too
                    nursery.start_soon(probe, each)
        self._on_probed()
        async with trio.open_nursery() as nursery:
            for each in doubtful:
                nursery.start_soon(self._await_return, each, what)
        if doubtful:
            self._on_probed()

    def _may_return(self, connection: PeerConnection, carried: Sequence[PeerConnection], *, was_cut: bool) -> bool:
        if connection.route is None or connection.is_closed or _has_moved(connection):
            return False
        # Without a route no new connection could be made, so the wait costs nothing.
        return was_cut or connection.route.source_now() is None or any(map(self._has_calls, (connection, *carried)))

    async def _await_return(self, connection: PeerConnection, what: str) -> None:
        before, answers = _signs_of_life(connection), False

        async def watch_route() -> None:
            while not _has_moved(connection):  # noqa: ASYNC110 - the network watch reports only every few seconds
                await trio.sleep(_ROUTE_CHECK_S)
            nursery.cancel_scope.cancel()

        self._awaited.add(connection)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch_route)
                answers = await self._answers(connection, RETURN_WAIT_S)
                nursery.cancel_scope.cancel()
        finally:
            self._awaited.discard(connection)
        if not answers and _signs_of_life(connection) == before:
            _end(connection, what)

    async def _answers(self, connection: PeerConnection, timeout_s: float) -> bool:
        before = _signs_of_life(connection)
        try:
            await self._pings.ping(connection, timeout_s)
        except RequestTimeoutError, StreamClosedError:
            return _signs_of_life(connection) != before  # on a slow path, data may precede the reply
        except ProtocolNotSupportedError:
            pass  # the refusal is an answer
        return True


def _end(connection: PeerConnection, what: str) -> None:
    if not connection.is_closed:
        connection.count("connections_ended_network_change")
        connection.abort(f"{SILENT_SINCE_CHANGE} ({what})")


def _has_moved(connection: PeerConnection) -> bool:
    route = connection.route
    return route is not None and route.source_now() not in (None, route.source)


def _signs_of_life(connection: PeerConnection) -> tuple[int, int]:
    """Return the bytes that have come, and those that the peer's kernel has taken: a busy peer answers late."""
    return connection.received_bytes, connection.acknowledged_bytes
