"""The last step of a message: into the subscriptions, groups and recorders of this node."""

from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from dep2p.base.seams import time
from dep2p.base.system.clocks import boot_s
from dep2p.errors import (
    SealedContentError,
)
from dep2p.gossipsub.effects import (
    Deliver,
)
from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader, reply_wanted, valid_for_s
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.node.pubsub.access import TopicAccess, author_id
from dep2p.node.pubsub.backpressure import Backpressure
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.logged import LoggedTopics
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.node.pubsub.validation import Validation
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES
from dep2p.topic_types import (
    GiveAnswer,
    TopicMessage,
    TopicQuestion,
)
from dep2p.types import PeerId


class DeliveryOwner(Protocol):
    """The router's shell."""

    params: GossipParams
    hubs: PubSubHubs
    logged: LoggedTopics
    validation: Validation
    retaining: dict[object, list[RouterMessage]]


class LocalReaders:
    """Delivers the messages of one network."""

    def __init__(
        self,
        owner: DeliveryOwner,
        joined: JoinedTopics,
        links: PubSubLinks,
        backpressure: Backpressure,
        access: TopicAccess | None,
        trace: RouterTrace,
    ) -> None:
        self.wall_offset_s: float = time.time() - trio.current_time()
        """The Unix time at the zero of trio's clock. The owner refreshes it at each heartbeat."""
        self.on_heard: Callable[[SharedTopic, bytes, int, int], None] | None = None
        """Called with the author, the first number and the count of messages that came from a neighbour."""
        self.give_answer: GiveAnswer | None = None
        """Sends answers to authors that wait for some; None on the public network."""
        self._owner = owner
        self._joined = joined
        self._matching = joined.matching
        self._links = links
        self._counters = links.counters
        self._backpressure = backpressure
        self._access = access
        self._trace = trace

    def public_message(self, message: RouterMessage, peer: PeerId | None, now: float) -> TopicMessage:
        """Return a message in the form for apps. ``now``: when it came, on trio's clock. Raises SealedContentError."""
        author, data = message.author, message.data
        if data[:MARK_BYTES] == MARK and self._access is not None:
            data = self._access.opened(message)
        sender = author_id(author) if author else None
        seqno = int.from_bytes(message.seqno, "big") if message.seqno else None
        made = TopicMessage(
            message.topic, data, sender, seqno, message.id, peer, message.headers, now + self.wall_offset_s
        )
        if message.headers is NO_HEADERS:
            return made
        if (valid_s := valid_for_s(message.headers)) is not None:  # gossip has no clocks, so it counts from the arrival
            made.late_at_s = boot_s() + valid_s - (trio.current_time() - now)
        if self.give_answer is None or sender is None:
            return made
        wanted = reply_wanted(message.headers, now)
        return made if wanted is None else TopicQuestion(made, sender, wanted, self.give_answer)

    def deliver_local(self, message: RouterMessage, origin: object | None) -> int:
        """Give a publish of ``origin`` to the other subscriptions of this node; return their number."""
        if (
            self._owner.retaining
            and (signed := self._owner.retaining.get(message.headers.own.get(OwnHeader.RETAIN))) is not None
        ):
            signed.append(message)
        if self._owner.params.emit_self:  # the router delivers them itself then
            return 0
        readers: list[Subscription] = []
        for state in self._matching(message.topic):
            state.activity.note(message, None)
            if state.subscriptions:
                chosen = (
                    state.chosen(message.id, message.topic, self._joined.groups)
                    if state.groups
                    else state.subscriptions
                )
                readers += [one for one in chosen if one.hears(origin)]
        if readers:
            now = trio.current_time()
            delivered = self.public_message(message, None, now)
            self._counters["messages_delivered_local"] += 1
            self._trace.delivered_locally(message, len(readers), now)
            for subscription in readers:
                subscription.put_local(delivered)
        return len(readers)

    def deliver_own_run(
        self,
        messages: Sequence[RouterMessage],
        bodies: Sequence[bytes],
        readers: Sequence[Subscription],
        origin: object | None,
    ) -> None:
        """Do `deliver_local` for messages with the same routes and ``readers``."""
        states = self._matching(messages[0].topic)
        has_own_headers = bool(readers) and not all([each.headers.is_plain for each in messages])
        if self._trace.log is not None or has_own_headers or _take_singly(states):
            for message in messages:
                self.deliver_local(message, origin)
            return
        for state in states:
            state.activity.published += len(messages)
        if readers:
            self._counters["messages_delivered_local"] += len(messages)
            self._put_all(readers, messages, bodies, None, trio.current_time())

    def hear_unjudged(self, message: RouterMessage) -> None:
        """Note a message before its validators run, so that one that they refuse or delay does not count as missed."""
        if self.on_heard is not None and not self._owner.logged.is_brought(message.headers):
            for state in self._matching(message.topic):
                self.on_heard(state, message.author, int.from_bytes(message.seqno), 1)

    def deliver(self, deliver: Deliver, now: float) -> None:
        """Deliver one message that the router has accepted."""
        states, is_read = self._matching(deliver.message.topic), False
        if self._links.pressed and self._owner.hubs.is_hub and deliver.peer is not None:
            self._backpressure.hold_back(deliver.peer, deliver.message.topic)
        if not deliver.message.headers.is_plain and self._owner.logged.is_brought(deliver.message.headers):
            return
        is_unheard = deliver.peer is not None and deliver.message.topic not in self._owner.validation.by_topic
        for state in states:
            state.activity.note(deliver.message, deliver.peer)
            if self.on_heard is not None and is_unheard:
                self.on_heard(state, deliver.message.author, int.from_bytes(deliver.message.seqno), 1)
            is_read = is_read or bool(state.subscriptions)
        if is_read:
            try:
                message = self.public_message(deliver.message, deliver.peer, now)
            except SealedContentError:  # the validation has counted it
                return
            self._counters["messages_delivered"] += self._put(states, deliver.message, message)
        elif not states:
            self._counters["messages_carried"] += 1
        elif not self._joined.recorders_of(deliver.message.topic):
            self._counters["messages_without_subscription"] += 1
        else:
            self._counters["messages_only_captured"] += 1

    def _put(self, states: Sequence[SharedTopic], signed: RouterMessage, message: TopicMessage) -> bool:
        """Give a message to the subscriptions, and return whether any of them is chosen for it."""
        chosen: list[Subscription] = []
        for state in states:
            chosen += (
                state.chosen(message.id, message.topic, self._joined.groups) if state.groups else state.subscriptions
            )
        if OwnHeader.LOGGED_FOR in message.headers.own and self._joined.outcomes is not None:
            self._joined.outcomes.put_gossiped(chosen, signed, message)
        else:
            for subscription in chosen:
                subscription.put(message)
            if OwnHeader.QUEUED in message.headers.own or message.topic in self._joined.unclaimed.topics:
                self._joined.unclaimed.note(message, () if self._joined.recorders_of(message.topic) else chosen)
        if not chosen and any(state.groups for state in states):
            # Another reader of the group has it: as far as its author is concerned, this node is done with it.
            states[0].message_handled(message.id)
        return bool(chosen)

    def deliver_all(
        self, messages: Sequence[RouterMessage], bodies: list[bytes], peer: PeerId, now: float, is_plain: bool
    ) -> None:
        """Deliver a run with the same routes, whose opened payloads are ``bodies``. Called by the receiver."""
        if self._trace.log is not None:
            self._trace.delivered_all(messages, peer, now, is_plain)
        first = messages[0]
        states = self._matching(first.topic)
        unclaimed = self._joined.unclaimed.topics
        if not is_plain or _take_singly(states) or (unclaimed and any(each.topic in unclaimed for each in messages)):
            for message in messages:
                self.deliver(Deliver(message, peer), now)
            return
        if self._links.pressed and self._owner.hubs.is_hub:
            self._backpressure.hold_back(peer, first.topic)
        readers: list[Subscription] = []
        for state in states:
            readers += state.subscriptions
            state.activity.note_all(messages, peer)
            if self.on_heard is not None:
                self.on_heard(state, first.author, int.from_bytes(first.seqno), len(messages))
        if readers:
            self._counters["messages_delivered"] += len(messages)
            self._put_all(readers, messages, bodies, peer, now)
            return
        self._counters["messages_without_subscription" if states else "messages_carried"] += len(messages)

    def _put_all(
        self,
        readers: Sequence[Subscription],
        messages: Sequence[RouterMessage],
        bodies: Sequence[bytes],
        peer: PeerId | None,
        now: float,
    ) -> None:
        sender, at_s, number = author_id(messages[0].author), now + self.wall_offset_s, int.from_bytes
        made: list[TopicMessage] = []
        size_bytes = 0
        for index, each in enumerate(messages):
            body, headers = bodies[index], each.headers
            made.append(TopicMessage(each.topic, body, sender, number(each.seqno), each.id, peer, headers, at_s))
            size_bytes += len(body) + headers.size_bytes
        for subscription in readers:
            subscription.put_all(made, size_bytes)


def _take_singly(states: Sequence[SharedTopic]) -> bool:
    """Whether a group or a tap needs each message by itself."""
    for state in states:
        if state.groups or state.activity.taps:
            return True
    return False
