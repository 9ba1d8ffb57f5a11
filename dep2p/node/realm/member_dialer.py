"""Gets a verified connection to a member of a realm, by dialing it if there is none.

A connection is *verified* once both sides have proved in a handshake that they belong to the realm. A *leaf* is a
member that keeps only the records that it needs, and asks its *hub*, a member that it stays connected to, for others.

`MemberDialer.connect` takes these steps:

1. If the caller gave no address, and this node has a hub or knows no address either, it looks the member up.
2. It dials. If no address works, it asks the member through the hubs to dial back. If that fails or hangs, `Tunnels`
   may open a connection through the members in between.
3. It does the handshake. If the connection closes meanwhile, it starts again, at most `CONNECT_TRIES` times in all.

A *probe* is the cheap form, by which the member table meets a member or learns whether it is up: one dial and the
handshake, with no lookup, call back, tunnel or retry. The dialer keeps no state between calls.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.limits import Limits
from dep2p.calls.credentials import Realm
from dep2p.errors import (
    Dep2pError,
    NotMemberError,
    PeerNotFoundError,
    ProtocolNotSupportedError,
    StreamClosedError,
)
from dep2p.errors.own_removal import not_member
from dep2p.host.interface import (
    Connection,
    Host,
    HostEvent,
    PeerDisconnected,
)
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.node.realm.topology import Topology
from dep2p.node.realm.tunnels import Tunnels
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.types import PeerId

CONNECT_TRIES: Final = 3
"""The most connections that `connect` tries if each closes during the handshake. When two nodes dial each other at
once, one of them closes one of the two connections.
"""
ENDING_S: Final = 1.0
"""How long to wait for a connection to close after it lost a stream in the handshake. After that it is reused."""

_logger = logging.getLogger("dep2p.realm")


class DialParts(Struct, frozen=True, kw_only=True):
    """The parts of a membership that a dial goes through."""

    host: Host
    table: MemberTable
    topology: Topology
    tunnels: Tunnels
    handshakes: Handshakes
    admission: AdmissionService
    """Checks peers against the realm's ledger of members."""
    is_removed: Callable[[PeerId], bool]
    """Whether an admin has removed a member."""
    existing: Callable[[PeerId], Connection | None]
    """Returns the verified connection to a peer, if there is one."""
    look_up: Callable[[MemberQuery], Awaitable[object]]
    """On a leaf, fetches records from its hub. On any other member it does nothing."""


class MemberDialer:
    """Connects to the members of one realm."""

    def __init__(self, realm: Realm, parts: DialParts, limits: Limits, counts: Counter[str]) -> None:
        self._realm = realm
        self._host = parts.host
        self._table = parts.table
        self._topology = parts.topology
        self._tunnels = parts.tunnels
        self._handshakes = parts.handshakes
        self._admission = parts.admission
        self._is_removed = parts.is_removed
        self._existing = parts.existing
        self._look_up = parts.look_up
        self._limits = limits
        self._counts = counts

    async def connect(self, peer: PeerId, addrs: Sequence[str]) -> Connection:
        """Return a verified connection, trying ``addrs`` besides the known addresses. The caller sets the timeout.

        Raises PeerNotFoundError if the peer is not reached, and NotMemberError if either side refuses the other.
        The handshake can also raise RequestTimeoutError, or NotInRealmError if this node leaves meanwhile.
        """
        for _ in range(CONNECT_TRIES):
            verified = self._existing(peer)
            if verified is not None:
                await trio.lowlevel.checkpoint()
                return verified
            with self._topology.unreached.dialing(peer):
                connection = await self._dial(peer, addrs)
            try:
                await self._handshakes.settle(connection)
            except StreamClosedError:
                # Retry on the surviving connection if both sides have dialed, or else on a new one.
                await self._wait_ended(connection)
                continue
            except ProtocolNotSupportedError, NotMemberError:
                raise self._refused(connection) from None
            if connection.id in self._handshakes.verified:
                return connection
        raise PeerNotFoundError(f"connections to {peer} end before the realm handshake does")

    def _refused(self, connection: Connection) -> NotMemberError:
        """Return the error of a connection on which the two sides have not accepted each other."""
        peer, name = connection.peer, self._realm.name
        if refusal := self._admission.refusal(connection):
            knows_of_removal = self._is_removed(peer) or self._is_removed(self._host.peer_id)
            is_removal = knows_of_removal or self._admission.is_refused_for_removal(connection)
            return not_member(refusal, is_removal=is_removal)
        if self._table.book.get(peer) is None:
            return NotMemberError(f"{peer} is not in the realm {name!r}")
        # A node listens before it has joined its realms, and after it has left them. It then answers like a stranger.
        return NotMemberError(
            f"the member {peer} does not answer for the realm {name!r} at the moment: "
            "it is starting or stopping, or it has left"
        )

    async def _dial(self, peer: PeerId, addrs: Sequence[str]) -> Connection:
        is_known = self._table.dialable_addrs(peer) or self._host.addrs(peer)
        if not addrs and (self._topology.hubs() or not is_known):
            self._admission.want([peer])  # a hub has no record of a removed member, but has its removal
            await self._look_up(MemberQuery("peer", peer))
        tried = list(dict.fromkeys([*addrs, *self._table.dialable_addrs(peer)]))
        return await self._tunnels.connect(peer, partial(self._dial_or_be_called, peer, tried))

    async def _dial_or_be_called(self, peer: PeerId, tried: Sequence[str]) -> Connection:
        try:
            return await self._host.dial(peer, tried)
        except PeerNotFoundError:
            if (connection := await self._topology.call_back(peer, tried)) is None:
                raise
            return connection

    async def _wait_ended(self, connection: Connection) -> None:
        """Give a connection whose stream was lost the time to end, so that the next dial does not take it again."""
        ended = trio.Event()

        def look(event: HostEvent) -> None:
            if isinstance(event, PeerDisconnected) and event.connection.id == connection.id:
                ended.set()

        unsubscribe = self._host.subscribe(look)
        try:
            if not connection.is_closed:
                with trio.move_on_after(ENDING_S):
                    await ended.wait()
        finally:
            unsubscribe()

    async def probe(self, peer: PeerId, addrs: Sequence[str]) -> None:
        """Dial a member once and do the handshake. A failure is only counted and logged, and a timeout is silent."""
        if await self._topology.is_dial_needless():
            return
        self._counts["probes"] += 1
        try:
            with trio.move_on_after(self._limits.dial_timeout_s + self._limits.handshake_timeout_s):
                connection = await self._host.dial(peer, addrs)
                await self._handshakes.settle(connection)
        except Dep2pError as error:
            self._counts["probes_failed"] += 1
            _logger.debug("%s is not met: %s", peer, error)
