"""The topics and patterns that this node has joined in one network, and who reads them here."""

from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Final, Protocol

from dep2p.base.topic_patterns import PatternSet, has_wildcard, matches, pattern_tokens
from dep2p.errors import TooManyTopicsError
from dep2p.gossipsub.events import Event, Join, JoinMatching, Leave
from dep2p.gossipsub.params import ANNOUNCED_TOPICS_MAX, GossipParams
from dep2p.node.pubsub.backpressure import ReadingHolds
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import SharedTopic, TopicRecorder
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.node.pubsub.types import GroupReaders, ProgramOutcomes
from dep2p.node.pubsub.unclaimed import UnclaimedMessages
from dep2p.node.pubsub.validation import Validation
from dep2p.topic_types import OnFull
from dep2p.types import RealmId

_MATCHED_MAX: Final = 4_096
"""Topics whose matching patterns are cached."""


class JoinedNetwork(Protocol):
    """The router's shell, as joined topics use it."""

    realm_id: RealmId | None
    counters: Counter[str]
    router_trace: RouterTrace
    validation: Validation

    def handle(self, event: Event) -> None: ...
    def topics_changed(self) -> None: ...


class JoinedTopics:
    """Joins and leaves topics, and finds the local readers of a message."""

    def __init__(
        self, network: JoinedNetwork, holds: ReadingHolds, params: GossipParams, counters: Counter[str]
    ) -> None:
        self._network = network
        self.holds: ReadingHolds = holds
        self.held_topics: int = 0
        """The number of topics that have a handle."""
        self.groups: GroupReaders | None = None
        """Which readers of a group get a message; None on the public network."""
        self.outcomes: ProgramOutcomes | None = None
        """None on the public network."""
        self.on_readers_changed: Callable[[Sequence[str]], None] = lambda _names: None
        self.readers_version: int = 0
        self.by_name: dict[str, SharedTopic] = {}
        self.viewed: Counter[str] = Counter()
        """The topics and patterns of viewers, from a moment before they join."""
        self.recorders: dict[TopicRecorder, str] = {}
        self.unclaimed: UnclaimedMessages = UnclaimedMessages(params, counters, self.matching)
        self._topic_bytes_max = params.topic_bytes_max
        self._patterns: PatternSet[SharedTopic] = PatternSet()
        self._matched: dict[str, Sequence[SharedTopic]] = {}

    # Joining

    def join_topic(self, name: str) -> SharedTopic:
        """Join a topic, or count another holder. Raises as `PubSub.join`."""
        state = self.by_name.get(name)
        if state is None or state.is_pattern:  # the router refuses the name of a pattern
            if self._network.realm_id is not None and self.held_topics >= ANNOUNCED_TOPICS_MAX:
                raise TooManyTopicsError(
                    f"this node is in {self.held_topics} topics of the realm, the most that its neighbours track: "
                    "leave one, or subscribe to a pattern such as sensors.*.temp"
                )
            self._network.handle(Join(name))
            state = self._add(SharedTopic(self, name))
            self.held_topics += 1
            self._network.topics_changed()
        state.handles += 1
        self.readers_changed(state.name)
        return state

    def join_name(self, name: str) -> SharedTopic:
        """Join a topic or pattern until `leave`. Raises as `PubSub.join`."""
        return self.join_pattern(name) if has_wildcard(name) else self.join_topic(name)

    def join_pattern(self, pattern: str) -> SharedTopic:
        """Join a pattern, or count another holder. Raises ``ValueError``, TooManyTopicsError."""
        state = self.by_name.get(pattern)
        if state is None or not state.is_pattern:
            self._network.handle(JoinMatching(pattern))
            state = self._add(SharedTopic(self, pattern, is_pattern=True))
            self._network.topics_changed()
        state.handles += 1
        self.readers_changed(state.name)
        return state

    @contextmanager
    def recording(self, name: str, recorder: TopicRecorder) -> Generator[None]:
        """Give the messages of a topic or pattern to a recorder. Raises as `PubSub.join`."""
        state = self.join_name(name)
        state.activity.taps[recorder], self.recorders[recorder] = recorder, name
        try:
            yield
        finally:
            del state.activity.taps[recorder], self.recorders[recorder]
            self.leave(state)

    def leave(self, state: SharedTopic) -> None:
        """Give up one handle; the last one leaves the topic or pattern."""
        state.handles -= 1
        self.readers_changed(state.name)
        if state.handles == 0 and self.by_name.get(state.name) is state:
            self._network.validation.by_topic.pop(state.name, None)
            self._network.handle(Leave(state.name))
            self._forget(state)

    def _forget(self, state: SharedTopic) -> None:
        self._remove(state)
        if not state.is_pattern:
            self.held_topics -= 1
        state.end()
        self._network.topics_changed()

    def end_all(self, *, is_announced: bool) -> None:
        """Leave every topic and pattern, whoever holds it."""
        self.readers_changed(*self.by_name)
        for state in list(self.by_name.values()):
            self._forget(state)
            if is_announced:
                self._network.handle(Leave(state.name))

    def _add(self, state: SharedTopic) -> SharedTopic:
        self.by_name[state.name] = state
        if state.is_pattern:
            self._patterns.add(pattern_tokens(state.name), state)
            self._matched.clear()
        return state

    def _remove(self, state: SharedTopic) -> None:
        del self.by_name[state.name]
        if state.is_pattern:
            self._patterns.remove(pattern_tokens(state.name))
            self._matched.clear()

    def readers_changed(self, *names: str) -> None:
        """Note that a handle, a subscription or a capture of these topics or patterns has begun or ended."""
        self.readers_version += 1
        self.on_readers_changed(names)

    def subscription_opened(self, topic: str, subscription: Subscription) -> None:
        """Report that an app reads the topic. Called by subscriptions."""
        if self._network.router_trace.log is not None:
            self._network.router_trace.watch(topic, self.by_name[topic].subscriptions)
        if self.outcomes is not None:
            self.outcomes.opened(topic, subscription)

    def count_lagged(self, policy: OnFull) -> None:
        """Count a lag. Called by subscriptions."""
        self._network.counters[f"messages_dropped_buffer_full_{policy}"] += 1

    # Who reads here

    def matching(self, topic: str) -> Sequence[SharedTopic]:
        """Return the joined topic and the joined patterns that get the messages of a topic."""
        state = self.by_name.get(topic)
        if not self._patterns.count:
            return () if state is None else (state,)
        patterns = self._matched.get(topic)
        if patterns is None:
            if len(self._matched) >= _MATCHED_MAX:
                self._matched.clear()
            patterns = self._patterns.match(topic)
            if len(topic) <= self._topic_bytes_max:
                self._matched[topic] = patterns
        return patterns if state is None or state.is_pattern else (state, *patterns)

    def recorders_of(self, topic: str) -> list[TopicRecorder]:
        """Return the recorders of a topic."""
        return [recorder for recorder, name in self.recorders.items() if matches(name, topic)]

    def local_readers(self, topic: str, origin: object | None) -> list[Subscription]:
        """Return the subscriptions that get what ``origin`` publishes to a topic."""
        return [one for state in self.matching(topic) for one in state.subscriptions if one.hears(origin)]

    def has_handle(self, name: str) -> bool:
        """Whether a handle holds the topic."""
        state = self.by_name.get(name)
        return state is not None and not state.is_pattern

    def has_subscription(self, topic: str) -> bool:
        """Whether this node has a subscription to the topic, or to a pattern that matches it."""
        return any(state.subscriptions for state in self.matching(topic))

    def is_joined_by_program(self, topic: str) -> bool:
        """Whether anything but a viewer has joined the topic, or a pattern that matches it."""
        return any(state.handles > state.viewers for state in self.matching(topic))

    def has_viewer(self, topic: str) -> bool:
        """Whether somebody follows the topic, or a pattern that matches it, as on the dashboard."""
        return any(state.viewers for state in self.matching(topic))

    def has_local_readers(self, topic: str, origin: object | None) -> bool:
        """Whether a subscription or a recorder of this node gets what ``origin`` publishes to the topic."""
        return bool(self.local_readers(topic, origin) or self.recorders_of(topic))
