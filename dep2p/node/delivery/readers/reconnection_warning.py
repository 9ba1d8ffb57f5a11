"""Warns a subscriber without a lasting identity when it reconnects, because not every publisher can serve its absence.

A publisher that first joins during the outage never learns of the subscriber, and one that ends takes its spare copies
along. No member can count those messages, so the subscriber's own node is the only one that can speak up.
"""

from typing import Final

import trio

from dep2p.base.token_bucket import TokenBucket
from dep2p.errors.outside_text import one_line
from dep2p.host.interface import Connection, Host, HostEvent, PeerDisconnected
from dep2p.node.delivery.log.losses import logger
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.realm.membership import Membership
from dep2p.types import PeerId

_WARNINGS_PER_S: Final = 1 / 3_600
_LOST_MAX: Final = 64


class ReconnectionWarning:
    """Notices that a transient node has lost its last connection to a lasting member, or to any, and is back."""

    def __init__(self, host: Host, membership: Membership, known: KnownReaders) -> None:
        self._host = host
        self._membership = membership
        self._known = known
        self._connected: set[PeerId] = set()
        self._lost: dict[PeerId, bool] = {}
        """The latest members whose loss has cut this node off, and whether each has a lasting identity."""
        self._warnings = TokenBucket(_WARNINGS_PER_S, burst=3)

    async def run(self) -> None:
        """Follow the connections to members until cancelled."""
        ends = self._host.subscribe(self._on_host_event), self._membership.subscribe_verified(self._on_verified)
        try:
            for each in filter(self._membership.is_verified, self._host.connections()):
                self._on_verified(each)
            await trio.sleep_forever()
        finally:
            for end in ends:
                end()

    def _on_host_event(self, event: HostEvent) -> None:
        if not (isinstance(event, PeerDisconnected) and event.last):
            return
        peer, is_transient = event.connection.peer, self._membership.is_transient
        if peer in self._connected:
            self._connected.remove(peer)
            if all(map(is_transient, self._connected)):
                self._lost[peer] = not is_transient(peer)
                if len(self._lost) > _LOST_MAX:
                    del self._lost[next(iter(self._lost))]

    def _on_verified(self, connection: Connection) -> None:
        peer = connection.peer
        self._connected.add(peer)
        is_substitute = any(self._lost.values()) and not self._membership.is_transient(peer)
        if peer in self._lost or is_substitute:
            self._lost.clear()
            self._warn()

    def _warn(self) -> None:
        rows = self._known.directory.get(self._known.own).running_programs
        if rows and not self._warnings.take(trio.current_time()):
            logger.warning(
                "this node has reconnected to the realm %r, and its subscription to %r may have missed reliable "
                "messages without a gap: receipts do not wait for a node without a data_dir, and a publisher that has "
                "started or ended meanwhile keeps nothing for it. Give the node a data_dir",
                one_line(self._membership.realm.name),
                one_line(rows[0].filter),
            )
