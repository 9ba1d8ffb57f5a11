"""The node's native subscriptions on behalf of all MQTT clients."""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache, partial
from typing import Final

from dep2p.base.topic_patterns import matches
from dep2p.daemon.mqtt.cover import covering, is_covered, listed
from dep2p.errors import Dep2pError
from dep2p.node.delivery.programs.filters import ProgramFilters
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.protocols.delivery.readers.rows import filters_overlap
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.mqtt.routing import readable_parts
from dep2p.protocols.mqtt.site import SiteInterest
from dep2p.protocols.mqtt.topics import is_local
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind, RightSet, denial_text
from dep2p.topic_types import TopicMessage

_ANY_BATCH: Final = 1 << 40


class _Sink(Subscription):
    """Passes messages on at once. Without buffers, topics keep their order, and a change of the cover loses nothing."""

    is_program: bool = False

    def __init__(self, state: SharedTopic, origin: object, take: Callable[[list[TopicMessage]], None]) -> None:
        super().__init__(state, _ANY_BATCH, _ANY_BATCH, "drop_oldest")
        self.origin = origin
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


def _apart_from(names: Collection[str], others: Collection[str]) -> list[str]:
    return [name for name in names if name not in others and not any(filters_overlap(name, each) for each in others)]


class RealmSubscriptions:
    """Keeps a cover of the clients' filters subscribed, and passes each message on once."""

    def __init__(
        self,
        pubsub: PubSub,
        rights: MemberRights,
        programs: ProgramFilters,
        origin: object,
        take: Callable[[list[TopicMessage]], None],
        on_change: Callable[[], None],
    ) -> None:
        """``on_change`` is called when `names` or `interest` may have changed."""
        self._pubsub = pubsub
        self._rights = rights
        self._origin = origin
        self._take = take
        self._on_change = on_change
        self._programs = programs
        programs.on_opened = self.review_others
        self._widened: set[str] = set()
        """The patterns of the cover that are wider than any filter."""
        self._wanted: set[str] = set()
        self._unshared: set[str] = set()
        """The filters of the subscriptions that are not shared."""
        self._only_shared: list[str] = []
        """The names of the cover that overlap none of those."""
        self._others: set[str] = set()
        self._interest: SiteInterest | None = None
        self._sinks: dict[str, _Sink] = {}
        self._first_match = lru_cache(maxsize=4_096)(self._find_first_match)

    @property
    def subscriptions(self) -> Mapping[str, Subscription]:
        """By name or pattern."""
        return self._sinks

    @property
    def is_widened(self) -> bool:
        """Whether the cover is wider than the filters."""
        return bool(self._widened)

    def names(self) -> list[str]:
        """Return the subscribed names and patterns."""
        return list(self._sinks)

    def only_shared(self) -> frozenset[Subscription]:
        """Return the subscriptions that only shared subscriptions need."""
        return frozenset(self._sinks[name] for name in self._only_shared)

    def interest(self) -> SiteInterest:
        """Return what other sites should send. If the cover is too wide, they get the filters themselves."""
        if not self._widened:
            return SiteInterest(self.names(), only_shared=self._only_shared)
        if self._interest is None:
            self._others = self._other_names()
            self._interest = SiteInterest(
                listed(self._wanted), others=listed(self._others), only_shared=self._only_shared
            )
        return self._interest

    def _other_names(self) -> set[str]:
        own = {name for name, sink in self._sinks.items() if sink.state.handles == 1}
        return set(self._pubsub.topic_names()).difference(own).union(self._programs.names())

    def review_others(self) -> None:
        """Notice a change in what this node's programs and captures subscribe to."""
        if self._interest is not None and self._others != self._other_names():
            self._changed()

    def _changed(self) -> None:
        self._interest = None
        self._on_change()

    def follows(self, topic: str) -> bool:
        """Whether one of the subscriptions gets a topic."""
        return self._first_match(topic) is not None

    def is_only_shared(self, topic: str) -> bool:
        """Whether only shared subscriptions get a followed topic, so that no author sends it here for a session."""
        shared = self._only_shared
        return bool(shared) and all(name in shared for name in self._sinks if matches(name, topic))

    def _own_rights(self) -> RightSet:
        return self._rights.of(self._rights.own) or ALL_RIGHTS

    def follow(self, names: Sequence[str], rights: RightSet, *, is_shared: bool) -> None:
        """Extend the cover to the part of one more filter that its client may read. Raises MqttError."""
        if is_local(names[0]):
            return
        allowed = [each for name in names for each in self._own_rights().within(RightKind.SUBSCRIBE, name)]
        if not allowed:
            raise MqttError(ReasonCode.NOT_AUTHORIZED, denial_text("this node", RightKind.SUBSCRIBE, names[0]))
        if not is_shared:
            allowed = [each for name in allowed for each in readable_parts(rights, name) if not is_local(each)]
            self._unshared.update(allowed)
            if (only_shared := _apart_from(self._only_shared, allowed)) != self._only_shared:
                self._only_shared = only_shared
                self._changed()
        if not all(is_covered(name, self._sinks) for name in allowed):
            self._subscribe(covering([*self._sinks, *allowed], self._own_rights()), self._wanted.union(allowed))
        elif not self._wanted.issuperset(allowed):
            self._wanted.update(allowed)
            told = () if self._interest is None else self._interest.names
            if self._widened and not all(is_covered(name, told) for name in allowed):
                self._changed()

    def cover(self, names: Collection[str], unshared: Collection[str]) -> None:
        """Subscribe to what these names need, and to nothing else. Raises MqttError, and then leaves nothing."""
        rights, self._unshared = self._own_rights(), set(unshared)
        exact = {each for name in names if not is_local(name) for each in rights.within(RightKind.SUBSCRIBE, name)}
        self._subscribe(covering(names, rights), exact)

    def _subscribe(self, wanted: list[str], exact: set[str]) -> None:
        before = self.names()
        try:
            for name in wanted:
                if name not in self._sinks:
                    state = self._pubsub.joined.join_name(name)
                    sink = self._sinks[name] = _Sink(state, self._origin, partial(self._on_messages, name))
                    state.open_subscription(sink)
        except (Dep2pError, ValueError) as error:
            raise MqttError(ReasonCode.QUOTA_EXCEEDED, str(error)) from None
        else:
            for sink in [self._sinks.pop(name) for name in before if name not in wanted]:
                sink.detach()
                self._pubsub.leave(sink.state)
        finally:
            widened = self._sinks.keys() - exact
            is_or_was_widened = widened or self._widened
            has_changed = self.names() != before or (is_or_was_widened and exact != self._wanted)
            self._wanted, self._widened = exact, widened
            only_shared = _apart_from(self._sinks, self._unshared)
            if has_changed or only_shared != self._only_shared:
                self._only_shared = only_shared
                self._first_match.cache_clear()
                self._changed()

    def close(self) -> None:
        """Take no more messages. The node stays in the topics, so reliable publishers expect it back."""
        for sink in self._sinks.values():
            sink.detach()

    def _find_first_match(self, topic: str) -> str | None:
        return next((name for name in self._sinks if matches(name, topic)), None)

    def _on_messages(self, name: str, messages: list[TopicMessage]) -> None:
        # Two patterns may overlap, as a.* and *.b do.
        self._take([each for each in messages if self._first_match(each.topic) == name])
