"""The node's native subscriptions on behalf of all MQTT clients."""

from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial
from typing import Final

from dep2p.daemon.mqtt.cover import covering, is_covered
from dep2p.errors import Dep2pError
from dep2p.gossipsub.patterns import matches
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.mqtt.topics import is_local
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind, RightSet, denial_text
from dep2p.pubsub.service import PubSub
from dep2p.pubsub.subscription import Subscription
from dep2p.pubsub.topic import SharedTopic

_ANY_BATCH: Final = 1 << 40


class _Sink(Subscription):
    """Passes messages on at once. Without buffers, topics keep their order, and a change of the cover loses nothing."""

    is_program: bool = False

    def __init__(self, state: SharedTopic, origin: object, take: Callable[[list[TopicMessage]], None]) -> None:
        super().__init__(state, _ANY_BATCH, _ANY_BATCH, "drop_oldest", origin=origin)
        self.state = state
        self.task_name = "the MQTT broker"
        self._pass_on = take

    def detach(self) -> None:
        if self.trace is not None:
            self.trace.changed("closed")
        self.state.close_subscription(self)

    def put(self, message: TopicMessage) -> None:
        self._pass_on([message])

    def put_all(self, messages: list[TopicMessage], size_bytes: int) -> None:
        self._pass_on(messages)


class RealmFeed:
    """Keeps a cover of the clients' filters subscribed, and passes each message on once."""

    def __init__(
        self, pubsub: PubSub, rights: MemberRights, origin: object, take: Callable[[list[TopicMessage]], None]
    ) -> None:
        self._pubsub = pubsub
        self._rights = rights
        self._origin = origin
        self._take = take
        self._sinks: dict[str, _Sink] = {}
        self._first_match = lru_cache(maxsize=4_096)(self._find_first_match)
        self.on_change: Callable[[], None] = lambda: None

    def names(self) -> list[str]:
        """Return the subscribed names and patterns."""
        return list(self._sinks)

    def follows(self, topic: str) -> bool:
        """Whether one of the subscriptions gets a topic."""
        return self._first_match(topic) is not None

    def _own_rights(self) -> RightSet:
        return self._rights.of(self._rights.own) or ALL_RIGHTS

    def follow(self, names: Sequence[str]) -> None:
        """Extend the cover to one more filter. Raises MqttError."""
        if is_local(names[0]):
            return
        allowed = [each for name in names for each in self._own_rights().within(RightKind.SUBSCRIBE, name)]
        if not allowed:
            raise MqttError(ReasonCode.NOT_AUTHORIZED, denial_text("this node", RightKind.SUBSCRIBE, names[0]))
        if not all(is_covered(name, self._sinks) for name in allowed):
            self.cover([*self._sinks, *allowed])

    def cover(self, names: Collection[str]) -> None:
        """Subscribe to what these names need, and to nothing else. Raises MqttError, and then leaves nothing."""
        before, wanted = self.names(), covering(names, self._own_rights())
        try:
            for name in wanted:
                if name not in self._sinks:
                    state = self._pubsub.join_name(name)
                    sink = self._sinks[name] = _Sink(state, self._origin, partial(self._on_messages, name))
                    state.open_subscription(sink)
        except (Dep2pError, ValueError) as error:
            raise MqttError(ReasonCode.QUOTA_EXCEEDED, str(error)) from None
        else:
            for sink in [self._sinks.pop(name) for name in before if name not in wanted]:
                sink.detach()
                self._pubsub.leave(sink.state)
        finally:
            if self.names() != before:
                self._first_match.cache_clear()
                self.on_change()

    def close(self) -> None:
        """Take no more messages. The node stays in the topics, so reliable publishers expect it back."""
        for sink in self._sinks.values():
            sink.detach()

    def _find_first_match(self, topic: str) -> str | None:
        return next((name for name in self._sinks if matches(name, topic)), None)

    def _on_messages(self, name: str, messages: list[TopicMessage]) -> None:
        # Two patterns may overlap, as a.* and *.b do.
        self._take([each for each in messages if self._first_match(each.topic) == name])
