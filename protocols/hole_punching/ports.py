"""The choice of the TCP port from which a punch leaves. Pure.

A router remembers an unanswered dial for two minutes. A later punch between the same ports passes that entry before
this side has dialed, the router rejects the answer for its sequence number, and the connection sticks half-open. Every
retry renews the entry. A punch from a port that was never used has no such history, but only a router that keeps port
numbers lets a node know its public port without asking. So the two kinds of ports take turns.
"""

import math
from collections.abc import Collection
from typing import Final

from cachetools import FIFOCache

from dep2p.types import PeerId

ROUTER_MEMORY_S: Final = 120.0
"""How long Linux remembers an unanswered dial (``nf_conntrack_tcp_timeout_syn_sent``)."""
_PEERS_MAX: Final = 1_024


class PortTurns:
    """Says for each punch whether it leaves from a spare port. Both sides see the same punches, so they agree."""

    def __init__(self) -> None:
        self._listening_at_s: FIFOCache[PeerId, float] = FIFOCache(_PEERS_MAX)

    def takes_spare(self, peer: PeerId, now_s: float) -> bool:
        """Count a punch. Return True if the one before it left from the listening port, and may spoil this one."""
        if now_s - self._listening_at_s.pop(peer, -math.inf) < ROUTER_MEMORY_S:
            return True
        self._listening_at_s[peer] = now_s
        return False


def kept_port(addr: str, listening_ports: Collection[int]) -> bool:
    """Whether an observed multiaddr is that of a TCP listener whose port number the router has kept."""
    parts = addr.split("/")
    return len(parts) == 5 and parts[3] == "tcp" and int(parts[4]) in listening_ports


def with_port(addr: str, port: int) -> str:
    """Return a TCP multiaddr with another port."""
    return f"{addr.rpartition('/')[0]}/{port}"
