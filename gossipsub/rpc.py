"""The messages between routers, free of any encoding. Ids, authors and keys are bytes everywhere."""

from enum import IntEnum

from msgspec import Struct

from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.types import PeerId


class SignedBatch(Struct, gc=False, eq=False):
    """The parts that the messages of a whole batch share."""

    ids: tuple[bytes, ...]
    mac: bytes
    tree: bytes = b""
    """Empty until the codec has hashed the messages."""


class RpcMessage(Struct, gc=False):
    """A published message. Only its codec may change it, and only before it is encoded.

    ``author`` is the publisher's peer id as multihash bytes and ``seqno`` 8 bytes big-endian; both are empty when the
    network does not sign. The codec fills in ``id`` by the topic's profile, and keeps in ``wire`` the bytes as they
    came (or as they go out), so that forwarding encodes nothing; the part of them that signature and MAC cover is
    ``wire[signed_start:signed_end]``. ``wire`` is empty while an own message waits for its signature: see
    :meth:`~dep2p.gossipsub.codecs.interface.Codec.compose`. ``proof`` shows that the signature of a batch covers it.

    This and `Rpc` are in no cycle, so the garbage collector skips them: tens of thousands wait in caches and queues.
    """

    id: bytes
    author: bytes
    seqno: bytes
    topic: str
    data: bytes
    signature: bytes = b""
    key: bytes = b""
    mac: bytes = b""
    proof: bytes = b""
    wire: bytes = b""
    signed_start: int = 0
    signed_end: int = 0
    headers: MessageHeaders = NO_HEADERS
    batch: SignedBatch | None = None
    """The whole batch that it travels in. Then it gets ``mac``, ``proof`` and ``wire`` only when it must go alone."""
    root: bytes = b""
    """The root of its batch, when this node has computed it and the MAC over it holds."""

    def __eq__(self, other: object) -> bool:
        """Compare all but the encoding."""
        return isinstance(other, RpcMessage) and self._content() == other._content()

    def __ne__(self, other: object) -> bool:
        return not self == other

    def _content(self) -> tuple[object, ...]:
        signing = (self.signature, self.key, self.mac, self.proof)
        return self.id, self.author, self.seqno, self.topic, self.data, self.headers, signing


class SubscriptionChange(Struct, frozen=True):
    """A peer's subscription to a topic, or the end of it."""

    topic: str
    subscribe: bool


class IHave(Struct, frozen=True):
    """Announces ids of messages that the sender can give in a topic."""

    topic: str
    ids: tuple[bytes, ...]


class PeerInfo(Struct, frozen=True):
    """A peer named in a PRUNE: multihash bytes, and its signed record when known."""

    peer: bytes
    record: bytes = b""


class Prune(Struct, frozen=True):
    """The end of a mesh link. ``backoff_s`` in whole seconds; 0 means that the peer gave none."""

    topic: str
    backoff_s: int = 0
    peers: tuple[PeerInfo, ...] = ()


class RouterRole(IntEnum):
    """What a member of a realm does for others."""

    MEMBER = 0
    LEAF = 1
    HUB = 2


class ReaderState(IntEnum):
    """The state of a subscription."""

    ENDED = 0
    PRESENT = 1
    ABSENT = 2
    """Its member has disconnected, and is expected back."""


class Extent(IntEnum):
    """How many of a topic's subscribers a leaf wants to know."""

    NONE = 0
    SAMPLE = 1
    ALL = 2


class Watch(Struct, frozen=True):
    """A leaf's standing question about the subscribers of a topic or pattern."""

    topic: str
    extent: Extent


class ReaderReport(Struct, frozen=True):
    """A hub's news of the subscribers of a topic or pattern. ``answers``: the watch whose answer it completes.

    From a member that is no hub, it lists that member's mesh.
    """

    topic: str
    readers: tuple[tuple[PeerId, ReaderState], ...]
    answers: Extent = Extent.NONE
    hops: int = 0
    """Between hubs: how many further hubs lie between the sender and these subscribers. To a leaf, about
    subscribers that count as ended: the minutes for which they have been absent."""

    @property
    def is_relayed(self) -> bool:
        """Whether the sender has this from a third hub."""
        return self.hops > 0


PAUSED_MAX = 256
"""The most topics and patterns that a hub pauses at one neighbour."""
_EMPTY_WORK = 4


class Rpc(Struct, gc=False):
    """One message between neighbours; every part may be empty. Graft holds topics; iwant and idontwant hold ids.

    Shared by all that send it: never changed.
    """

    messages: tuple[RpcMessage, ...] = ()
    subscriptions: tuple[SubscriptionChange, ...] = ()
    ihave: tuple[IHave, ...] = ()
    iwant: tuple[bytes, ...] = ()
    graft: tuple[str, ...] = ()
    prune: tuple[Prune, ...] = ()
    idontwant: tuple[bytes, ...] = ()
    role: RouterRole | None = None
    reports: tuple[ReaderReport, ...] = ()
    watches: tuple[Watch, ...] = ()
    paused: tuple[str, ...] | None = None
    """From a hub: all topics and patterns whose messages the receiver should keep back for now."""
    is_graylisted: bool | None = None
    """Whether the sender ignores the receiver's messages from now on."""

    @property
    def has_hub_parts(self) -> bool:
        """Whether it has a role, reports, watches, pauses or news of the graylist. Such an RPC has nothing else."""
        if self.role is not None or self.paused is not None or self.is_graylisted is not None:
            return True
        return bool(self.reports or self.watches)

    def work(self, per_message: int) -> int:
        """Return about what taking it costs, in subscriptions: one is some 4 µs, as are a graft, a prune and two ids.

        ``per_message``: what a message costs, without its signature.
        """
        work = per_message * len(self.messages) + len(self.subscriptions) + len(self.graft)
        if not work:
            work = len(self.watches) + sum(1 + len(report.readers) for report in self.reports)
        if not (self.prune or self.iwant or self.idontwant or self.ihave):
            return work or _EMPTY_WORK
        if self.prune:
            work += sum(1 + len(prune.peers) for prune in self.prune)
        ids = len(self.iwant) + len(self.idontwant)
        if self.ihave:
            work += len(self.ihave)
            ids += sum(len(ihave.ids) for ihave in self.ihave)
        return (work + ids // 2) or _EMPTY_WORK
