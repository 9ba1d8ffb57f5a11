"""The types that apps and pub/sub exchange."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from dep2p.calls.receipts import ReliablePublish
from dep2p.gossipsub.events import Verdict
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.realm.statement import TopicGroup
from dep2p.topic_types import Acknowledgement, TopicMessage
from dep2p.types import PeerId, RealmId
lazy from dep2p.node.pubsub.subscription import Subscription


@dataclass(frozen=True, slots=True)
class TopicStatus:
    """A joined topic at this moment."""

    name: str
    realm_id: RealmId | None
    """None on the public network."""
    peers: int
    """Other members that are known to subscribe."""
    mesh: int
    subscriptions: int
    """Open subscriptions on this node."""
    buffered_items: int
    """Messages that wait in their buffers."""
    by_pattern: bool = False
    """Whether ``topic`` is a pattern."""


ValidatorVerdict = Verdict | bool | None
"""True and None accept, False rejects."""

TopicValidator = Callable[[TopicMessage], ValidatorVerdict] | Callable[[TopicMessage], Awaitable[ValidatorVerdict]]
"""Judges a message of others before it is delivered and forwarded. An exception means IGNORE, and is logged."""


class DeclaredReaders(Protocol):
    """Tells the subscribers that read a topic from those that are merely in it."""

    async def learn(self, topic: str) -> None:
        """On a leaf, wait briefly until its hub has sent a topic's readers."""

    def is_unread(self, topic: str) -> bool:
        """Whether a topic has subscribers, and a message to them would reach no reader."""
        ...

    def may_be_read(self, topic: str) -> bool:
        """Whether a topic has a subscriber whose table of readers does not mention it yet."""
        ...


class DistantReaders(Protocol):
    """Knows the subscribers of a realm that are not neighbours now."""

    must_connect: bool
    """Whether some subscribers may be reached only after `connect`."""

    def review(self) -> None:
        """Note that this node has joined or left a topic, or that a hub has come."""
        ...

    def viewing(self, name: str) -> AbstractAsyncContextManager[None]: ...
    async def expected(self, topic: str) -> list[PeerId]: ...
    @property
    def has_announced(self) -> bool:
        """Whether members name subscriptions in their records, so that `connect` depends on the topic."""
        ...

    async def connect(self, topic: str) -> None: ...


class GroupReaders(Protocol):
    """The groups of a realm's topics, as pub/sub uses them (`dep2p.node.pubsub.topic_groups`)."""

    def join(self, group: TopicGroup) -> None:
        """Note one more subscription in a group. Raises ``ValueError``."""
        ...

    async def confirm(self, group: TopicGroup) -> None:
        """After `join`, wait until the other readers are known. Raises ``ValueError`` if they are too many."""
        ...

    def leave(self, group: TopicGroup) -> None:
        """Note the end of one subscription in a group."""
        ...

    def note_worker(self, peer: PeerId, group: TopicGroup, *, is_reading: bool) -> None:
        """Note that a member's table of readers has gained or lost a running worker."""
        ...

    def is_ours(self, group: TopicGroup, message_id: bytes, sent_to: bytes | None = None) -> bool:
        """Whether this node delivers a message to its subscriptions in a group."""
        ...

    def stats(self) -> dict[str, int]:
        """Return the readers of each group that this node reads in."""
        ...


class ProgramOutcomes(Struct, frozen=True, kw_only=True):
    """What pub/sub tells reliable delivery of subscriptions and their messages. `LocalPrograms` supplies the calls."""

    opened: Callable[[str, "Subscription"], None]
    closed: Callable[[str, "Subscription"], None]
    put_gossiped: Callable[[Sequence["Subscription"], RpcMessage, TopicMessage], None]
    handled: Callable[[Sequence[bytes]], None]
    failed: Callable[[bytes, str], None]
    late: Callable[[bytes, Callable[[], None]], None]
    unread: Callable[[bytes], None]


class ReliableTopics(Protocol):
    """Reliable publishing, as topics use it."""

    async def publish(
        self,
        topic: str,
        body: bytes,
        by: Acknowledgement,
        wait: bool,
        *,
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
    ) -> ReliablePublish:
        """``origin``: the handle that publishes; its own subscriptions do not hear it."""
        ...
