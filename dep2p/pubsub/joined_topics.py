"""The topics and patterns that this node has joined in one network, and who reads them here."""

from collections.abc import Sequence
from typing import Final

from dep2p.gossipsub.patterns import PatternSet, matches, pattern_tokens
from dep2p.pubsub.subscription import Subscription
from dep2p.pubsub.topic import SharedTopic, TopicRecorder

_MATCHED_MAX: Final = 4_096
"""Topics whose matching patterns are cached."""


class JoinedTopics:
    """Finds the local readers of a message."""

    def __init__(self, topic_bytes_max: int) -> None:
        self.by_name: dict[str, SharedTopic] = {}
        self.recorders: dict[TopicRecorder, str] = {}
        self._topic_bytes_max = topic_bytes_max
        self._patterns: PatternSet[SharedTopic] = PatternSet()
        self._matched: dict[str, Sequence[SharedTopic]] = {}

    def add(self, state: SharedTopic) -> SharedTopic:
        """Add a topic or pattern, and return it."""
        self.by_name[state.name] = state
        if state.is_pattern:
            self._patterns.add(pattern_tokens(state.name), state)
            self._matched.clear()
        return state

    def remove(self, state: SharedTopic) -> None:
        """Remove a topic or pattern."""
        del self.by_name[state.name]
        if state.is_pattern:
            self._patterns.remove(pattern_tokens(state.name))
            self._matched.clear()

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
