"""A joined topic as apps hold it."""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, Self

import trio

from dep2p.base.arguments import checks_arguments
from dep2p.base.mistake_warnings import listed
from dep2p.calls.receipts import ReliablePublish
from dep2p.calls.topics import BaseTopic, PublishOptions, ReaderOptions
from dep2p.errors import NotInRealmError, TopicNotFoundError
from dep2p.gossipsub.missed import Heard
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.node.pubsub.backpressure import ReadingHolds
from dep2p.node.pubsub.subscription import Subscription, arguments_of
from dep2p.node.pubsub.types import GroupReaders, ProgramOutcomes, ReliableTopics, TopicValidator
from dep2p.node.pubsub.validation import Validation, Validator
from dep2p.protocols.realm.statement import TopicGroup, check_group
from dep2p.topic_types import Acknowledgement, OnFull, PublishResult
from dep2p.types import Headers, PeerId, RealmId

_NEIGHBOURS_MAX: Final = 1_024
"""The most neighbours that are counted. A new one replaces the oldest."""

TopicTap = deque[tuple[RouterMessage, PeerId | None]]
"""The newest messages, each with the neighbour that brought it. A tap is no reader: it acknowledges nothing, holds no
publisher back, and its losses are no drops."""


class TopicRecorder(Protocol):
    """A tap that keeps every message with its signature, such as a capturing queue."""

    def append(self, entry: tuple[RouterMessage, PeerId | None], /) -> None: ...


class TopicActivity:
    """Counts the messages of a topic since it was joined, for the monitor."""

    __slots__ = ("first_copies", "published", "received", "taps")

    def __init__(self) -> None:
        self.received: int = 0
        self.published: int = 0
        self.first_copies: dict[PeerId, int] = {}
        self.taps: dict[object, TopicTap | TopicRecorder] = {}
        """By their viewers. The recorder of a capture is its own key."""

    def note(self, message: RouterMessage, neighbour: PeerId | None, *, is_recorded: bool = True) -> None:
        """Count a message that a neighbour brought first, or with None one of this node.

        Without ``is_recorded`` the recorders do not get it, because the log brings it to them.
        """
        if neighbour is None:
            self.published += 1
        else:
            self.received += 1
            try:
                self.first_copies[neighbour] += 1
            except KeyError:
                if len(self.first_copies) >= _NEIGHBOURS_MAX:
                    del self.first_copies[next(iter(self.first_copies))]
                self.first_copies[neighbour] = 1
        if self.taps:
            for viewer, tap in self.taps.items():
                if is_recorded or viewer is not tap:
                    tap.append((message, neighbour))

    def note_all(self, messages: Sequence[RouterMessage], neighbour: PeerId) -> None:
        """Count messages that a neighbour brought first."""
        if self.taps or neighbour not in self.first_copies:
            for message in messages:
                self.note(message, neighbour)
        else:
            self.received += len(messages)
            self.first_copies[neighbour] += len(messages)


class TopicNetwork(Protocol):
    """A network's pub/sub, as its topics use it (`dep2p.node.pubsub.service.PubSub`)."""

    @property
    def realm_id(self) -> RealmId | None: ...
    @property
    def reliable(self) -> ReliableTopics | None: ...
    @property
    def validators(self) -> Validation: ...
    def publish_with(
        self, topic: str, body: bytes, headers: Headers | None, options: PublishOptions, origin: object | None
    ) -> Awaitable[PublishResult]: ...
    def peers(self, topic: str) -> list[PeerId]: ...
    def mesh(self, topic: str) -> list[PeerId]: ...
    def scores(self) -> dict[PeerId, float]: ...
    def require_subscribe(self, topic: str) -> None: ...
    def announcing(self, name: str, subscription: Subscription) -> Subscription: ...
    def leave(self, state: "SharedTopic") -> None: ...


class TopicHolder(Protocol):
    """The joined topics of a network (`dep2p.node.pubsub.joined_topics.JoinedTopics`)."""

    holds: ReadingHolds
    groups: GroupReaders | None
    outcomes: ProgramOutcomes | None

    def leave(self, state: "SharedTopic") -> None: ...
    def subscription_opened(self, topic: str, subscription: Subscription) -> None: ...
    def count_lagged(self, policy: OnFull) -> None: ...
    def join_pattern(self, pattern: str) -> "SharedTopic": ...


def group_of(topic: str, group: str, realm_id: RealmId | None) -> TopicGroup:
    """Return the group of a topic or of a pattern. Raises ``ValueError``, NotInRealmError on the public network."""
    if realm_id is None:
        raise NotInRealmError("groups need a realm: the public network has none")
    named = TopicGroup(topic, group)
    check_group(named)
    return named


class SharedTopic:
    """The state that all handles of one topic or pattern share; the owner of its subscriptions."""

    def __init__(self, table: TopicHolder, name: str, *, is_pattern: bool = False) -> None:
        self._table = table
        self.name = name
        self.is_pattern = is_pattern
        self.handles = 0
        self.viewers = 0
        """Those of the handles that only show messages, and acknowledge none."""
        self.critical_peers: tuple[str, ...] | None = None
        self.subscriptions: dict[Subscription, None] = {}
        self.groups: dict[TopicGroup, dict[Subscription, None]] = {}
        """The subscriptions of each group, least recently served first."""
        self.is_over: bool = False
        self.was_read: bool = False
        """Whether it has had a subscription since it was joined."""
        self.activity: TopicActivity = TopicActivity()
        self.heard: dict[bytes, Heard] = {}
        """What has come from each author, for finding missed messages."""

    def end(self) -> None:
        """End all subscriptions of a topic that was left, when they are read empty."""
        self.is_over = True
        for subscription in list(self.subscriptions):
            subscription.close()
        self.subscriptions.clear()
        self.groups.clear()

    def add(self, subscription: Subscription) -> None:
        """Give the topic's messages to a subscription from now on."""
        self.subscriptions[subscription] = None
        self.was_read = True
        if subscription.group is not None:
            self.groups.setdefault(subscription.group, {})[subscription] = None

    def remove(self, subscription: Subscription) -> None:
        """Give it no more."""
        self.subscriptions.pop(subscription, None)
        members = None if subscription.group is None else self.groups.get(subscription.group)
        if members is not None and subscription.group is not None:
            members.pop(subscription, None)
            if not members:
                del self.groups[subscription.group]

    def chosen(
        self, message_id: bytes, topic: str, groups: GroupReaders | None, sent_to: bytes | None = None
    ) -> list[Subscription]:
        """Return the subscriptions that get a message: those without a group, and of each group whose choice is this
        node the one that has the fewest waiting."""
        found = [one for one in self.subscriptions if one.group is None]
        for group, members in self.groups.items():
            if groups is None or groups.is_ours(group, message_id, sent_to):
                one = min(members, key=len)
                members[one] = members.pop(one)
                found.append(one)
                if one.trace is not None:
                    one.trace.took_job(message_id, topic)
        return found

    def open_subscription(self, subscription: Subscription) -> None:
        if self.is_over:
            raise TopicNotFoundError(f"the topic {self.name!r} was left")
        if subscription.group is not None and self._table.groups is not None:
            self._table.groups.join(subscription.group)
        self.add(subscription)
        self._table.subscription_opened(self.name, subscription)

    def close_subscription(self, subscription: Subscription) -> None:
        self.remove(subscription)
        if subscription.group is not None and self._table.groups is not None:
            self._table.groups.leave(subscription.group)
        if (outcomes := self._table.outcomes) is not None:
            outcomes.closed(self.name, subscription)

    def subscription_full(self, subscription: Subscription) -> None:
        self._table.holds.hold(subscription)

    def subscription_low(self, subscription: Subscription) -> None:
        self._table.holds.release(subscription)

    def message_handled(self, *message_ids: bytes) -> None:
        if (outcomes := self._table.outcomes) is not None:
            outcomes.handled(message_ids)

    def message_failed(self, message_id: bytes, reason: str) -> None:
        if (outcomes := self._table.outcomes) is not None:
            outcomes.failed(message_id, reason)

    def message_late(self, message_id: bytes, tell_gap: Callable[[], None]) -> None:
        if (outcomes := self._table.outcomes) is not None:
            outcomes.late(message_id, tell_gap)
        else:
            tell_gap()

    def message_returned(self, message_id: bytes) -> None:
        if (outcomes := self._table.outcomes) is not None:
            outcomes.unread(message_id)

    def count_lagged(self, policy: OnFull) -> None:
        self._table.count_lagged(policy)


class PatternOwner(SharedTopic):
    """The owner of one subscription to a pattern. It holds the pattern as a handle holds a topic."""

    _joined: SharedTopic

    def open_subscription(self, subscription: Subscription) -> None:
        self._joined = self._table.join_pattern(self.name)
        try:
            self._joined.open_subscription(subscription)
        except BaseException:
            self._table.leave(self._joined)
            raise

    def close_subscription(self, subscription: Subscription) -> None:
        self._joined.close_subscription(subscription)
        self._table.leave(self._joined)


@checks_arguments
class Topic(BaseTopic[Subscription, ReliablePublish]):
    """A handle to a joined topic, from ``await node.join(name)``. The node leaves the topic with its last handle.

    It is also an async context manager that leaves on exit.
    """

    def __init__(self, pubsub: TopicNetwork, state: SharedTopic) -> None:
        self._pubsub = pubsub
        self._state = state
        self._has_left = False
        self._undo: dict[Callable[[], None], None] = {}

    @property
    def name(self) -> str:
        """The topic's name."""
        return self._state.name

    @property
    def realm_id(self) -> RealmId | None:
        """The realm's id; None on the public network."""
        return self._pubsub.realm_id

    @property
    def is_joined(self) -> bool:
        """Whether this handle is joined: false once it has left, or the realm was left."""
        return not self._has_left and not self._state.is_over

    def __repr__(self) -> str:
        return f"Topic({self.name!r}{'' if self.is_joined else ', left'})"

    async def __aenter__(self) -> Self:
        await trio.lowlevel.checkpoint_if_cancelled()  # it must not yield: see `Subscription.__aenter__`
        return self

    async def __aexit__(self, *_exc: object) -> None:
        self._leave_now()
        await trio.lowlevel.cancel_shielded_checkpoint()

    def _publish(self, body: bytes, headers: Headers | None, options: PublishOptions) -> Awaitable[PublishResult]:
        if self._has_left or self._state.is_over:  # inlined, since it runs for every message
            self._check()
        return self._pubsub.publish_with(self._state.name, body, headers, options, self)

    async def _publish_reliably(
        self, body: bytes, wait: bool, headers: Headers | None, by: Acknowledgement
    ) -> ReliablePublish:
        if (service := self._pubsub.reliable) is None:
            raise NotInRealmError("this network has no acknowledgements, so it cannot publish reliably")
        return await service.publish(self.name, body, by, wait, origin=self, headers=headers)

    @property
    def critical_peers(self) -> tuple[str, ...] | None:
        """The peers that must acknowledge reliable publishes to this topic; None means all subscribers at the time."""
        return self._state.critical_peers

    @critical_peers.setter
    def critical_peers(self, peers: Sequence[str] | None) -> None:
        """Set the critical peers of the publishes that follow, by every handle of the topic."""
        self._state.critical_peers = None if peers is None else listed("critical_peers", peers)

    def _subscribe(self, reading: ReaderOptions) -> Subscription:
        return self.subscribe_with(reading)

    def subscribe_with(self, reading: ReaderOptions) -> Subscription:
        """Do `subscribe` with options that are already checked."""
        self._pubsub.require_subscribe(self.name)
        named = None if reading.group is None else group_of(self.name, reading.group, self._pubsub.realm_id)
        subscription = Subscription(self._state, **arguments_of(reading), group=named)
        subscription.origin = self
        return self._pubsub.announcing(self.name, subscription)

    def peers(self) -> list[PeerId]:
        """List the known subscribers: neighbours, and those that hubs report. A leaf may know only eight."""
        return self._pubsub.peers(self.name)

    def mesh(self) -> list[PeerId]:
        """List the neighbours with which this node exchanges every message."""
        return self._pubsub.mesh(self.name)

    def scores(self) -> dict[PeerId, float]:
        """The router's score for each subscribed neighbour; one that scores below 0 is removed from the mesh."""
        scores = self._pubsub.scores()
        return {peer: scores[peer] for peer in self.peers() if peer in scores}

    def add_validator(
        self, fn: TopicValidator, *, concurrency: int = 1_024, timeout_s: float = 10.0
    ) -> Callable[[], None]:
        """Validate messages before they are delivered, forwarded or published; returns a function to remove ``fn``.

        ``fn(message)``, sync or async, returns a :class:`Verdict`, True or None (accept), or False (reject, which
        lowers the score of the peer that sent it; in a realm, only if that is its author). The message is ignored if
        ``fn`` raises, or if an async ``fn`` exceeds ``timeout_s``. While ``concurrency`` calls are running, further
        messages are dropped and may be redelivered. In a realm, an author whose last message was rejected gets only
        half of these calls. Several validators run in order. This node's own publishes are validated too, before they
        have an id, because neighbours with the same rule would reject them.
        """
        self._check()
        validator = Validator(fn, concurrency, timeout_s)
        by_topic = self._pubsub.validators.by_topic
        by_topic.setdefault(self.name, []).append(validator)

        def remove() -> None:
            self._undo.pop(remove, None)
            known = by_topic.get(self.name, [])
            if validator in known:
                known.remove(validator)
                if not known:
                    del by_topic[self.name]

        self._undo[remove] = None
        return remove

    async def leave(self) -> None:
        """Release this handle and remove its validators. Idempotent."""
        self._leave_now()
        await trio.lowlevel.checkpoint()

    def _leave_now(self) -> None:
        if not self._has_left:
            self._has_left = True
            for undo in list(self._undo):
                undo()
            self._pubsub.leave(self._state)

    def _check(self) -> None:
        if self._has_left or self._state.is_over:
            raise TopicNotFoundError(f"the topic {self.name!r} was left")
