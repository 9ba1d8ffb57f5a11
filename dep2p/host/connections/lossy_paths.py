"""Moves the traffic with a member from TCP to QUIC when their path loses packets.

One lost segment holds up all that follows it on a TCP connection, and a program cannot help that. Over QUIC the node
can (docs/decisions/0046-lossy-paths.md). The side that has dialed decides. Both sides then use the newer connection,
and the TCP connection stays for its running streams and for the time after QUIC's end (`Duplicates`).
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Protocol

import trio

from dep2p.host.addresses import Address, parse_address
from dep2p.host.counters import Counters
from dep2p.host.interface import Direction
from dep2p.protocols.addresses.dialable import dial_target
from dep2p.protocols.timing.packet_loss import LossMeter
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.host")

CHECK_S: Final = 1.0
AGAIN_S: Final = 600.0
"""Seconds from one try for a connection to the next."""
RTT_MIN_S: Final = 0.01
"""On a shorter path TCP mends a loss sooner than QUIC has done its work."""
_TARGETS_MAX: Final = 2


class MeasuredConnection(Protocol):
    """A connection as this module needs it."""

    id: int
    peer: PeerId
    direction: Direction
    remote_addr: str
    is_superseded: bool
    protected_by: dict[str, None]

    @property
    def rtt_s(self) -> float | None: ...

    def muxer_counters(self) -> Mapping[str, int]: ...


class LossyPaths:
    """Watches the TCP connections of a host that listens on QUIC, too."""

    def __init__(
        self,
        connections: Callable[[], Sequence[MeasuredConnection]],
        known_addrs: Callable[[PeerId], list[str]],
        dial: Callable[[PeerId, Sequence[Address]], Awaitable[object | None]],
        counters: Counters,
    ) -> None:
        """``dial`` opens a further connection to a peer; it returns None when it cannot."""
        self._connections = connections
        self._known_addrs = known_addrs
        self._dial = dial
        self._counters = counters

    async def run(self) -> None:
        """Run until cancelled."""
        meters: dict[int, LossMeter] = {}
        again_s: dict[int, float] = {}
        while True:
            await trio.sleep(CHECK_S)
            watched = [each for each in self._connections() if _is_watched(each)]
            meters = {each.id: meters.get(each.id) or LossMeter() for each in watched}
            again_s = {key: at_s for key, at_s in again_s.items() if at_s > trio.current_time()}
            for connection in watched:
                counts, meter = connection.muxer_counters(), meters[connection.id]
                meter.read(counts.get("segments_out", 0), counts.get("segments_retransmitted", 0), trio.current_time())
                if meter.is_lossy and connection.id not in again_s:
                    again_s[connection.id] = trio.current_time() + AGAIN_S
                    await self._move(connection)

    async def _move(self, connection: MeasuredConnection) -> None:
        peer = connection.peer
        # Only the host that TCP has reached: a member cannot make this node knock at a third one.
        host = _host_of(connection.remote_addr)
        known = [parse_address(text) for text in self._known_addrs(peer) if _host_of(text) == host]
        targets = [each for each in known if each.transport == "quic"][:_TARGETS_MAX]
        if targets and await self._dial(peer, targets) is not None:
            self._counters.add("lossy_path_moved")
            logger.info("the path to %s loses packets: new messages go over QUIC", peer)
        else:
            self._counters.add("lossy_path_kept")
            logger.info("the path to %s loses packets, and the peer is not reached over QUIC, which is faster", peer)


def _is_watched(connection: MeasuredConnection) -> bool:
    is_far = (connection.rtt_s or 0.0) >= RTT_MIN_S
    is_used = bool(connection.protected_by) and not connection.is_superseded
    return connection.direction == "outbound" and is_far and is_used


def _host_of(addr: str) -> str | None:
    target = dial_target(addr)
    return None if target is None else target.host
