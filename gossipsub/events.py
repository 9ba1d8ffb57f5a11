"""The inputs of a router. Every event goes through `Router.handle(event, now)`."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Literal

from msgspec import Struct

from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.gossipsub.rpc import Extent, Rpc, RpcMessage
from dep2p.gossipsub.scoring.params import TopicScoreParams
from dep2p.types import PeerId


class Version(IntEnum):
    """The protocol version that a peer speaks. A peer on the realm wire counts as `V1_2`."""

    FLOODSUB = 0
    V1_0 = 1
    V1_1 = 2
    V1_2 = 3


class Verdict(IntEnum):
    """A validator's decision on a message."""

    ACCEPT = 0
    """Deliver and forward."""
    IGNORE = 1
    """Drop without a penalty; further copies count as duplicates."""
    REJECT = 2
    """Drop and lower the score of every peer that forwarded it; in a realm, only that of its author."""
    THROTTLED = 3
    """Drop because this node has no room: there is no penalty, and a later copy may be accepted."""
    BAD_SIGNATURE = 4
    """Drop and lower the forwarder's score; the id is not marked seen, since a genuine copy may follow."""


Validator = Callable[[PeerId, RpcMessage], Verdict]
"""An inline validator: pure and fast. When it raises, the message is ignored and the error logged."""


class PeerUp(Struct, frozen=True):
    """A peer that speaks our protocol is connected. Nothing is sent to it before our stream opens.

    ``identity`` is its peer id as multihash bytes; ``outbound`` whether we dialed; ``ips`` its addresses for P6.
    ``tells_role``: it knows hubs and leaves, and begins its stream with its role.
    """

    peer: PeerId
    identity: bytes
    version: Version = Version.V1_2
    outbound: bool = False
    ips: tuple[str, ...] = ()
    tells_role: bool = False


class PeerDown(Struct, frozen=True):
    """The last connection to a peer is gone."""

    peer: PeerId


class FirstStreamOpening(Struct, frozen=True):
    """Our first stream to a member is still opening, while its own has come. What is sent to it waits in its queue.

    :class:`StreamUp`, :class:`StreamDown` or :class:`PeerDown` follows.
    """

    peer: PeerId
    protocol: str = ""


class StreamUp(Struct, frozen=True):
    """Our outbound stream to a peer is open (again): it gets our subscriptions and grafts."""

    peer: PeerId
    protocol: str = ""


class StreamDown(Struct, frozen=True):
    """Our outbound stream ended while the connection lives: the router asks for another, with growing pauses.

    Also said when opening it failed.
    """

    peer: PeerId


class StreamAccepted(Struct, frozen=True):
    """The peer opened a stream to us: what it said on an earlier one holds only if it says it again.

    ``says_hello``: this wire's nodes name all their topics on each new stream, also when there is none. Where that is
    not sure, earlier subscriptions are doubted from the first new one on.
    """

    peer: PeerId
    says_hello: bool = False


class RpcReceived(Struct, frozen=True):
    """A decoded RPC from a peer."""

    peer: PeerId
    rpc: Rpc


class Malformed(Struct, frozen=True):
    """Bytes from a peer that are no RPC: it is punished (P7) and its stream is to be reset."""

    peer: PeerId
    detail: str


@dataclass(slots=True)  # not frozen: every publish makes one, and that takes three times as long
class Publish:
    """Publish ``data``. ``ref`` comes back in the :class:`~dep2p.gossipsub.effects.PublishAccepted` effect.

    ``if_no_peers``: "error" raises, "queue" waits for a first peer, "ignore" publishes to no peer (the message still
    gossips from the message cache).
    """

    topic: str
    data: bytes
    ref: int = 0
    if_no_peers: Literal["error", "queue", "ignore"] = "error"
    headers: MessageHeaders = NO_HEADERS


class Join(Struct, frozen=True):
    """Join a topic. With ``deliver`` false the node only forwards (a relay)."""

    topic: str
    deliver: bool = True


class Leave(Struct, frozen=True):
    """Leave a topic."""

    topic: str


class JoinMatching(Struct, frozen=True):
    """Join the mesh of a pattern, which carries the messages of every topic that matches. `Leave` ends it."""

    pattern: str


class ConfigureTopic(Struct, frozen=True):
    """How messages of a topic are validated and scored, before or after joining it.

    ``inline`` runs in the router; ``external`` makes it emit `Validate` effects and wait for :class:`Validated`. The
    router raises ``ValueError`` for a malformed pattern.
    """

    topic: str
    inline: Validator | None = None
    external: bool = False
    score: TopicScoreParams | None = None


class Validated(Struct, frozen=True):
    """The verdict on a `Validate` effect."""

    ticket: int
    verdict: Verdict


class SendDropped(Struct, frozen=True):
    """A peer's outbound queue had no room for this part of a `Send`."""

    peer: PeerId
    rpc: Rpc


class SetAppScore(Struct, frozen=True):
    """The app's own opinion of a peer (P5)."""

    peer: PeerId
    value: float


class SetDirect(Struct, frozen=True):
    """Make a peer direct: always sent to, never in a mesh, never scored down. Or end that."""

    peer: PeerId
    direct: bool = True


class SetHub(Struct, frozen=True):
    """Begin or cease to carry topics for other members. Say it again after a change of this node's own rights."""

    is_hub: bool


class WatchTopic(Struct, frozen=True):
    """Have a leaf ask its hubs who subscribes to a topic or pattern. Raises ``ValueError`` for the name."""

    topic: str
    extent: Extent


class SetBlacklist(Struct, frozen=True):
    """Take nothing from a peer, neither as neighbour nor as author (``identity``: multihash bytes). Or end that."""

    peer: PeerId
    identity: bytes
    blocked: bool = True


Event = (
    PeerUp
    | PeerDown
    | FirstStreamOpening
    | StreamUp
    | StreamDown
    | StreamAccepted
    | RpcReceived
    | Malformed
    | Publish
    | Join
    | Leave
    | JoinMatching
    | ConfigureTopic
    | Validated
    | SendDropped
    | SetAppScore
    | SetDirect
    | SetHub
    | WatchTopic
    | SetBlacklist
)
