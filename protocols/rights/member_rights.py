"""The rights of one realm's members, as the features of a node ask for them. Pure."""

from collections.abc import Callable
from typing import Final, Protocol

from dep2p.errors import AccessDeniedError
from dep2p.protocols.rights.right_set import ALL_RIGHTS, EVERY_NAME, RightKind, RightSet, denial_text
from dep2p.types import PeerId

REQUESTS_OF_EVERY_MEMBER: Final = (
    "$dep2p/answer",
    "$dep2p/history",
    "$dep2p/jobs",
    "$dep2p/mqtt",
    "$dep2p/network",
    "$dep2p/published",
    "$dep2p/published-by",
    "$dep2p/queue",
    "$dep2p/retained",
    "$dep2p/services",
    "$dep2p/viewer",
    "$dep2p/waiting",
)
"""dep2p's own requests that need no right: the answer to a gather, which brings the gather's secret, the questions of
`netcheck` and `service info`, the offer of a member's own jobs, and those that check the rights of their topic, queue
or service instead."""
REQUESTS_OF_OBSERVERS: Final = ("$dep2p/nsq", "$dep2p/seen", "$dep2p/vitals")
"""The questions of NSQ's look-ups, of the dashboard and of `doctor --realm`, which the right ``observe`` allows."""

_REQUESTS_OF_PROGRAMS: Final = ("$dep2p/network", "$dep2p/services", *REQUESTS_OF_OBSERVERS)
_REQUEST: Final = RightKind.REQUEST


def is_open_to_programs(kind: RightKind, name: str) -> bool:
    """Return whether a token's right may cover the name.

    A member answers dep2p's own requests by the rights of the asking node. With them, a token could read any topic's
    history or publish to any queue, and with a handler for them it would speak for its node.
    """
    if kind not in (_REQUEST, RightKind.SERVE) or not name.startswith("$dep2p/"):
        return True
    return kind is _REQUEST and name in _REQUESTS_OF_PROGRAMS


class RightsSource(Protocol):
    """The part of a realm that knows the certificates."""

    def rights_of(self, peer: PeerId, /) -> RightSet | None:
        """Return the rights of a member; None for a peer that is unknown, expired or removed."""
        ...

    def is_removed(self, peer: PeerId, /) -> bool: ...


class EqualMembers:
    """A `RightsSource` without certificates: every peer has all rights."""

    def rights_of(self, _peer: PeerId, /) -> RightSet | None:
        return ALL_RIGHTS

    def is_removed(self, _peer: PeerId, /) -> bool:
        return False


class MemberRights:
    """The certificates' rights, without those of peers that this node has blocked."""

    def __init__(
        self, own: PeerId, source: RightsSource | None = None, resolve: Callable[[str], PeerId] = PeerId
    ) -> None:
        self.own = own
        self.source: RightsSource = source or EqualMembers()
        self.version: int = 0
        """Rises with each change, so that a hot path can keep an answer."""
        self.resolve: Callable[[str], PeerId] = resolve
        """Turns a member's name into its peer id, and leaves an id as it is. Raises PeerNotFoundError."""
        self._blocked: dict[PeerId, float] = {}
        """The Unix time at which this node blocked each peer."""
        self._listeners: dict[object, Callable[[], None]] = {}

    def of(self, peer: PeerId) -> RightSet | None:
        """Return the rights of a member; None for a peer that is unknown, expired, removed or blocked."""
        return None if peer in self._blocked else self.source.rights_of(peer)

    def is_shut_out(self, peer: PeerId) -> bool:
        """Return whether the peer is removed or blocked, so that waiting for its certificate is of no use."""
        return peer in self._blocked or self.source.is_removed(peer)

    def was_blocked(self, peer: PeerId, at_s: float) -> bool:
        """Return whether this node blocks the peer, and did so already at a Unix time."""
        return peer in self._blocked and self._blocked[peer] <= at_s

    def removal(self, peer: PeerId) -> str | None:
        """Return why this node will never reach the peer again: an admin has removed one of the two. Else None."""
        for each, who in ((self.own, "this node"), (peer, peer)):
            if self.source.is_removed(each):
                return f"{who} was removed from the realm"
        return None

    def own_denial(self, kind: RightKind, name: str) -> AccessDeniedError | None:
        """Return the error for a program of this node if the node lacks that right, or was removed; else None."""
        if self.lacks(self.own, kind, name):
            return AccessDeniedError(denial_text("this node", kind, name))
        removal = self.removal(self.own)
        return None if removal is None else AccessDeniedError(removal)

    def allows(self, peer: PeerId, kind: RightKind, name: str = EVERY_NAME) -> bool:
        """Return whether this node serves the peer in that. It serves its own programs in everything."""
        rights = self.of(peer)
        return (rights is not None and rights.allows(kind, name)) or peer == self.own

    def request_denial(self, peer: PeerId, name: str) -> str | None:
        """Return why this node takes no request, notify or reliable message of that name from the peer, or None."""
        rights = None if peer in self._blocked else self.source.rights_of(peer)
        if rights is not None and (rights.allows(_REQUEST, name) or name in REQUESTS_OF_EVERY_MEMBER):
            return None
        if name in REQUESTS_OF_OBSERVERS and self.allows(peer, RightKind.OBSERVE):
            return None
        return None if peer == self.own else denial_text(peer, _REQUEST, name)

    def denial(self, peer: PeerId, kind: RightKind, name: str) -> AccessDeniedError | None:
        """Return the error for a peer that this node does not serve in that, or None."""
        return None if self.allows(peer, kind, name) else AccessDeniedError(denial_text(peer, kind, name))

    def lacks(self, peer: PeerId, kind: RightKind, name: str) -> bool:
        """Return whether the peer has a certificate without that right. For checks before sending: a peer without any
        certificate gets no connection, and that error says more."""
        rights = self.source.rights_of(peer)
        return rights is not None and not rights.allows(kind, name)

    def require_own(self, kind: RightKind, name: str) -> None:
        """Raises AccessDeniedError when others would deny this node that. They drop notifies and publishes silently."""
        if self.lacks(self.own, kind, name):
            raise AccessDeniedError(denial_text("this node", kind, name))

    def set_blocked(self, peer: PeerId, since_s: float | None) -> None:
        """Take all rights from a peer at this node, as of a Unix time. None gives them back."""
        if since_s is None:
            self._blocked.pop(peer, None)
        else:
            self._blocked[peer] = since_s
        self.changed()

    def subscribe(self, on_change: Callable[[], None]) -> Callable[[], None]:
        """Call ``on_change`` in the step in which rights or keys change. Returns a function that ends it."""
        key = object()
        self._listeners[key] = on_change

        def end() -> None:
            self._listeners.pop(key, None)

        return end

    def changed(self) -> None:
        """Report that the source answers otherwise now."""
        self.version += 1
        for on_change in list(self._listeners.values()):
            on_change()
