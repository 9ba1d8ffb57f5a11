"""Ends the wait for witnesses once no further one can come, in an open realm (docs/spec/realm.md §11, rule 9).

A member that has not been heard may still come while it answers a dial, does its handshake or compares its ledger. So
may one that nobody can dial, since it calls by itself, and one whose link is so bad that a dial may fail after its
answer. Any other is dialed once, and is absent if that fails.
"""

import math
from collections import defaultdict
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import Dep2pError
from dep2p.host.interface import Connection, Host, with_round_trips
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.types import PeerId

SILENT_S: Final = 3.5
"""Seconds for the first round trip. A comparison takes about ten, so a slower member would miss the whole wait too."""
SOUGHT_MAX: Final = 48
"""With more members to dial, some dials could time out in the host's queue, so the wait takes its full time."""
_PER_ADDRESS_S: Final = 0.25
"""The host tries the addresses of a peer this long after each other."""
_HANDSHAKE_ROUND_TRIPS: Final = 6
_LOOK_S: Final = 0.1


class WitnessSearch:
    """Dials the members that one wait for witnesses lacks."""

    def __init__(self, host: Host, table: MemberTable, admission: AdmissionService) -> None:
        self._host = host
        self._table = table
        self._admission = admission
        self._absent_at: dict[PeerId, float] = {}
        """The members that were dialed, and from when each counts as absent unless it answers."""
        self._answering_s: defaultdict[PeerId, float] = defaultdict(float)

    async def run(self, nonce: bytes) -> None:
        """Return when the wait of that nonce has ended, or has to take its full time."""
        async with trio.open_nursery() as nursery:
            while (missing := self._admission.core.missing_witnesses(nonce)) is not None:
                joining = [each for each in missing if any(map(self._may_bring_ledger, self._host.connections(each)))]
                for peer in joining:  # if that connection fails, the member is dialed again
                    self._absent_at.pop(peer, None)
                answering = list(filter(self._host.is_answering, missing))
                for peer in answering:
                    self._answering_s[peer] += _LOOK_S
                # A witness that is on its way usually ends the wait, and then nobody else need be dialed.
                if not joining and not answering:
                    sought = list(filter(self._is_expected, missing))
                    if len(sought) > SOUGHT_MAX or any(map(self._may_come_late, sought)):
                        break
                    if all([self._is_absent(each, nursery) for each in sought]):
                        self._admission.give_up_witnesses()
                await trio.sleep(_LOOK_S)
            nursery.cancel_scope.cancel()

    def _may_bring_ledger(self, connection: Connection) -> bool:
        """A node that has left the realm accepts connections, and then proves nothing."""
        proved_by_s = connection.opened_at_s + with_round_trips(SILENT_S, _HANDSHAKE_ROUND_TRIPS, connection)
        return self._admission.is_open(connection) or trio.current_time() < proved_by_s

    def _is_expected(self, peer: PeerId) -> bool:
        """Whether the member has not left. A leaf does not count, since it knows of no removal but its own."""
        entry = self._table.book.get(peer)
        return entry is not None and not entry.has_ended and not entry.is_leaf

    def _may_come_late(self, peer: PeerId) -> bool:
        """Whether the member has no address, needs this very node as its relay, or has answered and then stalled."""
        addrs = self._table.dialable_addrs(peer)
        is_hidden = not addrs or any(f"/p2p/{self._host.peer_id}/p2p-circuit" in each for each in addrs)
        return is_hidden or self._answering_s[peer] > SILENT_S

    def _is_absent(self, peer: PeerId, nursery: trio.Nursery) -> bool:
        """Whether the member's dial has failed or stayed without an answer. The first call begins that dial."""
        if peer not in self._absent_at:
            self._absent_at[peer] = trio.current_time() + self._patience_s(peer)
            nursery.start_soon(self._dial, peer)
        return self._absent_at[peer] <= trio.current_time()

    def _patience_s(self, peer: PeerId) -> float:
        """A relay, a name or a WebSocket takes round trips of its own, so there only the end of the dial counts."""
        known = (*self._table.dialable_addrs(peer), *self._host.addrs(peer))
        addrs = {each.removesuffix(f"/p2p/{peer}") for each in known}
        if any(not each.startswith("/ip") or "/p2p-circuit" in each or "/ws" in each for each in addrs):
            return math.inf
        return SILENT_S + _PER_ADDRESS_S * (len(addrs) - 1)

    async def _dial(self, peer: PeerId) -> None:
        with suppress(Dep2pError):
            await self._host.dial(peer, self._table.dialable_addrs(peer))  # the handshake follows by itself
        self._absent_at[peer] = -math.inf
