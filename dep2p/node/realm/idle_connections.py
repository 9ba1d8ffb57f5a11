"""Closes the connections to members that nothing needs any more (docs/spec/realm.md §6.2).

Only the side that dialed closes a connection, so a hub has no work for those of its leaves.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from dep2p.host.interface import Connection, Host, is_tunnelled

SWEEP_S: Final = 3.0
IDLE_S: Final = 8.0
"""How long a connection stays open without streams. A used link keeps its stream for ``link_idle_timeout_s``."""
CIRCUIT_IDLE_S: Final = 30.0
"""The same for a circuit, which leaves time for a hole punch."""
ASKED_FOR_S: Final = 60.0
"""The same after a part of the node has asked for the connection."""
CIRCUITS_KEPT_MAX: Final = 128
"""Above this many dialed circuits, idle ones are closed early, so that a call to all members does not fill a relay."""
_SURPLUS_IDLE_S: Final = 1.0
_BACKGROUND: Final = ("/dep2p/realm/", "/dep2p/lossy-path/", "/ipfs/id/", "/ipfs/ping/")


def is_in_use(protocols: Iterable[str]) -> bool:
    """Whether a connection has a stream besides those that members open on any connection."""
    return any(not each.startswith(_BACKGROUND) and "/pubsub/" not in each for each in protocols)


@dataclass(slots=True)
class _Dialed:
    connection: Connection
    open_until: float
    unused_since: float = math.inf


class IdleConnections:
    """The dialed connections of one host. Its realms share them, so they share this object."""

    def __init__(self, host: Host) -> None:
        self.needs: dict[str, Callable[[Connection], bool]] = {}
        """For each realm: whether it needs a connection."""
        self._host = host
        self._sweepers = trio.lowlevel.ParkingLot()
        self._dialed: dict[int, _Dialed] = {}
        self._circuits: dict[int, None] = {}

    def note(self, connection: Connection, open_s: float = 0.0) -> None:
        """Note a verified connection, and keep it open for at least that long."""
        if connection.direction != "outbound" or connection.is_closed or connection.peer == self._host.peer_id:
            return
        self._dialed[connection.id] = _Dialed(connection, trio.current_time() + max(open_s, _idle_s(connection)))
        if connection.circuit is not None:
            self._circuits[connection.id] = None
        self._sweepers.unpark()

    def ended(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._dialed.pop(connection.id, None)
        self._circuits.pop(connection.id, None)

    def look(self) -> None:
        """Start sweeping if a connection is no longer needed."""
        if self._sweepers and self._has_spare():
            self._sweepers.unpark()

    async def run(self) -> None:
        """Close idle connections until cancelled. While all are needed, this does not wake the node."""
        while True:
            if not self._has_spare():
                await self._sweepers.park()
            await trio.sleep(_SURPLUS_IDLE_S if len(self._circuits) > CIRCUITS_KEPT_MAX else SWEEP_S)
            async with trio.open_nursery() as nursery:
                for number in list(self._dialed):
                    nursery.start_soon(self._close_if_idle, number)

    async def _close_if_idle(self, number: int) -> None:
        dialed, now = self._dialed.get(number), trio.current_time()
        if dialed is None or self._is_needed(connection := dialed.connection):
            return
        if is_in_use(connection.open_protocols()) or self._is_beside_relayed(connection):
            dialed.open_until, dialed.unused_since = max(dialed.open_until, now + _idle_s(connection)), math.inf
            return
        dialed.unused_since = min(dialed.unused_since, now)
        is_surplus = number in self._circuits and len(self._circuits) > CIRCUITS_KEPT_MAX
        if now >= dialed.unused_since + _SURPLUS_IDLE_S and (is_surplus or now >= dialed.open_until):
            self.ended(connection)
            await connection.close()

    def _is_beside_relayed(self, connection: Connection) -> bool:
        """Whether a relayed connection is still open beside this direct one: a hole punch would open it again."""
        others = self._host.connections(connection.peer)
        return connection.circuit is None and any(each.circuit is not None for each in others)

    def _is_needed(self, connection: Connection) -> bool:
        is_kept = self._host.is_kept(connection.peer) and not is_tunnelled(connection)
        return is_kept or any(needs(connection) for needs in self.needs.values())

    def _has_spare(self) -> bool:
        return not all(self._is_needed(each.connection) for each in self._dialed.values())


def _idle_s(connection: Connection) -> float:
    return IDLE_S if connection.circuit is None else CIRCUIT_IDLE_S
