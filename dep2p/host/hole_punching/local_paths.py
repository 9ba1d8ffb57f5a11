"""Finds the direct path between two members of one local network that have met on a relay.

Hole punching dials only public addresses, and many routers do not loop those back inside. Both members try, because
the firewall of either may refuse dials.
"""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Final

import trio

from dep2p.host.addresses import Address, parse_address
from dep2p.host.hole_punching.dials import DirectDials
from dep2p.host.hole_punching.pauses import CallWatcher, pause
from dep2p.host.interface import Connection
from dep2p.host.own_network import own_interfaces
from dep2p.protocols.hole_punching.schedule import round_wait_s
from dep2p.protocols.hole_punching.targets import local_targets
from dep2p.types import PeerId, Rng

DIALS_AT_ONCE: Final = 16


class LocalPaths:
    """Dials the private addresses of relayed members, on the schedule of hole punching."""

    def __init__(
        self, host: CallWatcher, dials: DirectDials, rng: Rng, addrs_to_try: Callable[[PeerId], Iterable[str]]
    ) -> None:
        """``addrs_to_try``: all known addresses of a peer, or none if it is no member or has a direct connection."""
        self._host = host
        self._dials = dials
        self._rng = rng
        self._addrs_to_try = addrs_to_try
        self._slots = trio.CapacityLimiter(DIALS_AT_ONCE)
        self._searches: dict[int, trio.CancelScope] = {}

    async def search(self, relayed: Connection) -> None:
        """Try until the relayed connection ends."""
        first = 1  # the dial that made the connection has just tried these addresses
        try:
            while not relayed.is_closed:
                with trio.CancelScope() as self._searches[relayed.id]:
                    await self._rounds(relayed, first)
                first = 0
        finally:
            self._searches.pop(relayed.id, None)

    def ended(self, relayed: Connection) -> None:
        """Stop the search of a connection that has ended."""
        if (scope := self._searches.get(relayed.id)) is not None:
            scope.cancel()

    def restart(self) -> None:
        """Restart each search for a direct path at its shortest delay.

        This machine has changed networks, and may now be in that of a member.
        """
        for scope in self._searches.values():
            scope.cancel()

    async def _rounds(self, relayed: Connection, first: int) -> None:
        for rounds in count(first):
            await pause(self._host, relayed, round_wait_s(rounds, self._rng), trio.Event())
            async with self._slots:
                await self._dials.dial(relayed.peer, self._targets(relayed.peer))

    def _targets(self, peer: PeerId) -> list[Address]:
        addrs = list(self._addrs_to_try(peer))
        targets: list[Address] = []
        for text in local_targets(addrs, own_interfaces()) if addrs else ():
            try:
                targets.append(parse_address(text))
            except ValueError:
                continue  # a transport that this node does not speak
        return targets
