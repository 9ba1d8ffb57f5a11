"""What the member table is told, and the effects that it returns."""

from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.realm.address_book import (
    BookContents,
)
from dep2p.protocols.realm.anti_entropy import SendFrames
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.messages import MembersMessage
from dep2p.protocols.realm.record_store import StoredRecord
from dep2p.protocols.realm.statement import MemberStatement
from dep2p.types import PeerId

EndReason = Literal["left", "expired", "removed"]
ChangeKind = Literal["joined", "up", "down", "left", "expired", "changed", "removed"]
"""The change of a member. "changed": its fields, services or groups are others now."""


class ClockObserved(Struct, frozen=True):
    """The wall clock at `now`, Unix seconds. Due before anything else, and from time to time."""

    wall_s: float


class AddrsChanged(Struct, frozen=True):
    """This node listens on these addresses."""

    addrs: tuple[str, ...]
    is_relay: bool = False
    is_crowded: bool = False


class StatementChanged(Struct, frozen=True):
    """This node says this about itself from now on."""

    statement: MemberStatement


class RecordsLoaded(Struct, frozen=True):
    """Records of an earlier run, from disk; verified like any other."""

    records: tuple[StoredRecord, ...]


class BookLoaded(Struct, frozen=True):
    """The address book of an earlier run. It comes before that run's records."""

    contents: BookContents


class SearchRequested(Struct, frozen=True):
    """This node has started, or its network has changed: absent members may be reachable now."""


class ForgetRequested(Struct, frozen=True):
    """Stop listing and dialing a member that is not connected."""

    peer: PeerId


class PeerVerified(Struct, frozen=True):
    """A peer proved itself on a connection."""

    connection: int
    peer: PeerId
    dialed_addr: str | None = None
    """The peer's address, if this node has dialed it."""


class PeerUnverified(Struct, frozen=True):
    """A connection ended on which the peer had proved itself, or it does not count any more."""

    connection: int
    peer: PeerId


class LinkOpened(Struct, frozen=True):
    """The members stream of a verified connection is open."""

    link: int
    peer: PeerId
    scope: AddressScope = AddressScope.PUBLIC
    """How far the connection's addresses reach."""
    is_leaf: bool = False
    host: str = ""
    """The IP address or name of a peer that is connected directly."""
    is_tunnelled: bool = False


class LinkClosed(Struct, frozen=True):
    """A members stream ended."""

    link: int


class MessageReceived(Struct, frozen=True):
    """A members message came in on a link."""

    link: int
    message: MembersMessage
    has_more: bool = False
    """This is a part of a message, and more of it follows."""


class QueryAsked(Struct, frozen=True):
    """This leaf needs the members that match a query: now, or for as long as it runs."""

    query: MemberQuery
    is_lasting: bool = False


class CallRequested(Struct, frozen=True):
    """This node cannot dial a member, and wants to be dialed by it."""

    peer: PeerId


class LeaveRequested(Struct, frozen=True):
    """This node leaves the realm."""


@dataclass(frozen=True, slots=True)
class RosterChanged:
    """The ledger lists other peers, or has other keys: that for MACs first, then those in their grace."""

    member_keys: tuple[bytes, ...] = field(repr=False)
    is_listed: Callable[[PeerId], bool]
    removed: Container[PeerId]
    certified: Container[PeerId] = ()
    """The peers that the ledger names; none in a realm without a ledger."""
    carries: Callable[[PeerId], bool] | None = None
    """Whether a member's rights let it carry every topic; None if those of all do."""
    has_only_grown: bool = False
    """Members were added, and nothing else has changed."""


MembersEvent = (
    ClockObserved
    | RosterChanged
    | AddrsChanged
    | StatementChanged
    | RecordsLoaded
    | BookLoaded
    | SearchRequested
    | ForgetRequested
    | PeerVerified
    | PeerUnverified
    | LinkOpened
    | LinkClosed
    | MessageReceived
    | LeaveRequested
)
TableEvent = MembersEvent | QueryAsked | CallRequested


class MemberChanged(Struct, frozen=True):
    """Tell subscribers that a member came, went or changed."""

    peer: PeerId
    kind: ChangeKind


class MembershipEnded(Struct, frozen=True):
    """The peer left, was removed, or its record expired: its connections are not verified from now on."""

    peer: PeerId
    reason: EndReason


class CloseLink(Struct, frozen=True):
    """The peer broke the protocol on this link."""

    link: int
    error: ProtocolError


class RetainPeer(Struct, frozen=True):
    """Stay connected to this member."""

    peer: PeerId
    addrs: tuple[str, ...]
    ttl_s: float


class ReleasePeer(Struct, frozen=True):
    """This node need not stay connected to the peer any more."""

    peer: PeerId


class ProbePeer(Struct, frozen=True):
    """Dial this peer once, for a handshake: it is absent, or it never proved itself to this node."""

    peer: PeerId
    addrs: tuple[str, ...]


class CloneNoticed(Struct, frozen=True):
    """Two nodes run with the identity of this peer, which may be this node."""

    peer: PeerId


class NeighbourChanged(Struct, frozen=True):
    """A member became, or ceased to be, a hub of this node or attached to it."""

    peer: PeerId


class QueryAnswered(Struct, frozen=True):
    """This leaf's hub has answered a query."""

    query: MemberQuery
    peers: tuple[PeerId, ...]


class CertificateWanted(Struct, frozen=True):
    """This leaf has a record that waits for its member's certificate."""

    peer: PeerId


TableEffect = (
    SendFrames
    | MemberChanged
    | MembershipEnded
    | CloseLink
    | RetainPeer
    | ReleasePeer
    | ProbePeer
    | CloneNoticed
    | NeighbourChanged
    | QueryAnswered
    | CertificateWanted
)
