"""What happens when a connection becomes verified in a realm, and when that ends.

One connection can serve several realms. In each, it is in one of these states:

- *Unknown*: its peer has proved nothing, and the host hides the realm's protocols from it.
- *Verified*: its peer has proved the realm's secret, and the realm's ledger, if there is one, lists it. Only now are
  its frames handled. The host protects it from being closed to make room for strangers.
- *Formerly verified*: the peer has left, has refused this node, or has failed to prove itself again. Its frames are not
  handled, but the protocols stay visible, since the peer knows of the realm anyway. It can be verified again.

A connection becomes unknown again when it closes or the membership ends. A verified one also does when the ledger no
longer lists its peer or this node.

The side that dialed keeps a *members stream* open on a verified connection, on which both exchange member records. An
inbound connection without one is *unlinked*. Its peer may have left the realm, so it soon has to prove itself again.

`Handshakes` holds the table of verified connections. This module changes that table, and tells the parts that depend on
it, always in one step and in the same order.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

import trio
from msgspec import Struct

from dep2p.errors import NotMemberError
from dep2p.host.interface import Connection, Host
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.idle_connections import IdleConnections
from dep2p.node.realm.member_links import MemberLinks
from dep2p.node.realm.subscribers import RealmSubscribers
from dep2p.node.realm.topology import Topology
from dep2p.node.realm.tunnels import Tunnels
from dep2p.protocols.realm.handshake import PeerOffer
from dep2p.protocols.realm.table_events import PeerUnverified, PeerVerified, TableEvent

UNLINKED_S: Final = 30.0
"""After this long without a members stream from the peer that dialed, it has to prove itself again."""


class ConnectionUsers(Struct, frozen=True):
    """The parts of a membership that use verified connections."""

    topology: Topology
    tunnels: Tunnels
    links: MemberLinks
    """The members streams."""
    idle: IdleConnections
    feed: Callable[[TableEvent], None]
    """Gives an event to the member table."""


class VerifiedConnections:
    """Moves the connections of one realm between their states."""

    def __init__(self, host: Host, handshakes: Handshakes, users: ConnectionUsers, counts: Counter[str]) -> None:
        self.on_verified: RealmSubscribers[Connection] = RealmSubscribers(counts)
        """Notified when a connection becomes verified, and when the host prefers it to others of its peer."""
        self.on_lost: RealmSubscribers[Connection] = RealmSubscribers(counts)
        """Notified when a connection stops being verified although it stays open."""
        self._realm_id = handshakes.keys.realm_id
        self._host = host
        self._handshakes = handshakes
        self._verified = handshakes.verified
        self._users = users
        self._counts = counts
        self._nursery: trio.Nursery | None = None
        self._showing: dict[int, None] = {}
        """The ids of the connections that are verified or formerly verified."""
        self._unlinked: dict[int, None] = {}
        """The ids of the connections that may be unlinked; `reauthenticate_unlinked` removes those that are not."""

    def use(self, nursery: trio.Nursery | None) -> None:
        """Start tasks in this nursery from now on; None: start no more."""
        self._nursery = nursery

    def all(self) -> list[Connection]:
        """Return the verified connections."""
        return [entry.connection for entry in self._verified.values()]

    def shows_protocols(self, connection: Connection) -> bool:
        """Whether the realm's protocols show on the connection."""
        return connection.id in self._showing

    def verify(self, connection: Connection, offer: PeerOffer) -> None:
        """Count a connection as verified from now on."""
        if connection.is_closed or not self._handshakes.admit(connection, offer):
            return
        users, topology = self._users, self._users.topology
        self._showing[connection.id] = self._unlinked[connection.id] = None
        users.idle.note(connection)
        self._host.protect(
            connection,
            self._realm_id,
            leaf="local" if topology.is_leaf else "remote" if topology.is_leaf_peer(connection.peer) else None,
        )
        users.feed(PeerVerified(connection.id, connection.peer, _dialed_addr(connection)))
        if connection.direction == "outbound" and self._nursery is not None:
            self._nursery.start_soon(users.links.keep, connection)
        self.on_verified.notify(connection)
        topology.verified(connection.peer)

    def preferred(self, connection: Connection) -> None:
        """Note that the host now prefers this connection to the others of its peer."""
        if connection.id in self._verified:
            self.on_verified.notify(connection)

    def unverify(self, connection: Connection) -> None:
        """Make a verified connection formerly verified, and end its tunnels and members streams."""
        if not self._handshakes.revoke(connection):
            return
        users = self._users
        self._host.unprotect(connection, self._realm_id)
        users.tunnels.end_on(connection)
        users.feed(PeerUnverified(connection.id, connection.peer))
        for link in users.links.of(connection):
            users.links.end(link, NotMemberError("not a member any more"))
        if not connection.is_closed:
            self._counts["unverified_live"] += 1
            self.on_lost.notify(connection)

    def expel(self, connection: Connection, *, close: bool) -> None:
        """Make a connection unknown, because the ledger no longer lists one of its ends."""
        self.unverify(connection)
        self._showing.pop(connection.id, None)
        if close and self._nursery is not None:
            self._nursery.start_soon(self._close_unless_protected, connection)

    async def _close_unless_protected(self, connection: Connection) -> None:
        """End the circuits of a former member, too. The connection stays when another realm needs it."""
        if not self._host.is_protected(connection):
            await connection.close()

    def disconnected(self, connection: Connection) -> None:
        """Forget a connection that has closed."""
        self.unverify(connection)
        self._users.idle.ended(connection)
        self._showing.pop(connection.id, None)

    def link_closed(self, connection: Connection) -> None:
        """Note that a members stream of the connection has ended, which may leave it unlinked."""
        entry = self._verified.get(connection.id)
        if entry is not None:
            entry.unlinked_since = trio.current_time()
            self._unlinked[connection.id] = None

    def reauthenticate_unlinked(self, now: float, reauthenticate: Callable[[Connection], None]) -> None:
        """Call ``reauthenticate`` for each connection that has been unlinked for too long."""
        for number in list(self._unlinked):
            entry = self._verified.get(number)
            if entry is None or entry.connection.direction == "outbound" or self._users.links.of(entry.connection):
                del self._unlinked[number]
            elif now - entry.unlinked_since > UNLINKED_S:
                entry.unlinked_since = now
                reauthenticate(entry.connection)

    def end(self) -> None:
        """Make all connections unknown, and report the node's connection to itself as lost too."""
        self._showing.clear()
        for connection in self.all():
            self.unverify(connection)
        self.on_lost.notify(self._host.loopback)


def _dialed_addr(connection: Connection) -> str | None:
    """Return the address at which this node has reached the peer directly, unless a hole punch found it.

    A lone dial of a punched address leaves an entry in this node's router that spoils punches for two minutes.
    """
    if connection.direction != "outbound" or connection.is_punched or "/p2p-circuit" in connection.remote_addr:
        return None
    return f"{connection.remote_addr.partition('/p2p/')[0]}/p2p/{connection.peer}"
