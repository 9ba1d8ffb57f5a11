"""Finds a QUIC peer whose process has ended, long before a ping would."""

from collections.abc import Callable
from typing import Final

import trio

from dep2p.host.interface import MuxedConnection
from dep2p.host.reachability import path_probes
from dep2p.types import PeerId

_ANSWER_S: Final = 1.5
_AHEAD_S: Final = 0.1
"""Seconds by which the question goes ahead of the connection's own datagrams."""


async def check_port(known_addrs: Callable[[PeerId], list[str]], connection: MuxedConnection, quiet_s: float) -> None:
    """End a stalled QUIC connection when the peer's machine says that the port is closed: its process is gone.

    TCP gets a reset then. The question leaves from a socket of its own, since one that takes ICMP errors for all
    connections would fail other sends. It goes only to an address that the peer offers to all: a router may refuse a
    new sender at a port that works for the connection.
    """
    if connection.remote_addr not in known_addrs(connection.peer):
        return
    await trio.sleep(quiet_s - _AHEAD_S)
    if await path_probes.ask_udp(connection.remote_addr, timeout_s=_ANSWER_S) == "closed":
        connection.count("liveness_port_closed")
        connection.abort("the peer's port is closed: its process has ended")
