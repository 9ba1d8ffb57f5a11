"""The rights of authors and readers in a realm's pub/sub, which every hop checks, and its sealed payloads."""

import logging
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import repeat
from typing import Final, Literal

import trio

from dep2p.base.arguments import as_bytes
from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import SealedContentError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.pubsub.network import PubSubNetwork
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.realm.interface import RealmGate
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES
from dep2p.types import PeerId, peer_id_from_bytes

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

author_id: Final = lru_cache(maxsize=4_096)(peer_id_from_bytes)
_KEPT_MAX: Final = 4_096
_EARLY_WAIT_S: Final = 3.0
"""How long a message waits for a certificate or key that it may have overtaken, besides a few round trips."""
_ASKED_WAIT_S: Final = 3_600.0
"""The same on a leaf until its hub has answered. On a thin link that answer comes behind the messages."""
_LINES_PER_S: Final = 1 / 60

Admission = Literal["admit", "forward", "deny", "wait"]
"""``forward``: it is sealed, and this node cannot open it. ``wait``: it may have overtaken a certificate or key."""


class TopicAccess:
    """Decides which messages this node takes and sends, and which neighbours get them."""

    def __init__(self, gate: RealmGate, counters: Counter[str], network: PubSubNetwork) -> None:
        self._network = network
        self.rights: MemberRights = gate.rights
        self._own_rights = self.rights.of(self.rights.own)
        self._sealer = gate.sealer
        self._last_sealed, self._last_topic, self._last_opened = b"", "", b""
        """The last payload that this node sealed or opened: its delivery follows in the same step."""
        self._counters = counters
        self._admitted: set[tuple[bytes, str]] = set()
        """Authors and topics that passed since the last change of rights."""
        self._own_topics: set[str] = set()
        self._lines = TokenBucket(_LINES_PER_S, burst=8)

    @property
    def is_removed(self) -> bool:
        """Whether an admin has removed this node."""
        return self.rights.removal(self.rights.own) is not None

    def forget_answers(self) -> None:
        """Discard the cached results of rights checks."""
        self._admitted.clear()
        self._own_topics.clear()

    def take_own_change(self) -> bool:
        """Return whether this node's own rights have changed since the last call."""
        before, self._own_rights = self._own_rights, self.rights.of(self.rights.own)
        return before != self._own_rights

    def may_read(self, peer: PeerId, topic: str) -> bool:
        """Return whether a neighbour, or this node, gets the messages of a topic or pattern."""
        if peer == self.rights.own:
            return not self.rights.lacks(peer, RightKind.SUBSCRIBE, topic)
        return self.rights.allows(peer, RightKind.SUBSCRIBE, topic)

    def require_subscribe(self, topic: str) -> None:
        """Raises AccessDeniedError when neighbours would send this node nothing of a topic or pattern."""
        if denial := self.rights.own_denial(RightKind.SUBSCRIBE, topic):
            raise denial

    def end_denied(self, subscriptions: Iterable[tuple[str, Subscription]]) -> None:
        """End with an error those of the subscriptions, each with its topic or pattern, that would get nothing more."""
        for topic, subscription in list(subscriptions):
            if denial := self.rights.own_denial(RightKind.SUBSCRIBE, topic):
                subscription.fail(denial)

    def outgoing(self, topic: str, body: bytes) -> bytes:
        """Return the payload of a local publish. Raises AccessDeniedError, SealedContentError."""
        if topic not in self._own_topics:
            if denial := self.rights.own_denial(RightKind.PUBLISH, topic):
                raise denial
            if len(self._own_topics) >= _KEPT_MAX:
                self._own_topics.clear()
            self._own_topics.add(topic)
        if type(body) is not bytes:
            body = as_bytes(body, "the message")
        if not self._sealer.has_rules and body[:MARK_BYTES] != MARK:
            return body
        self._last_sealed = self._sealer.outgoing("topic", topic, body)
        self._last_topic, self._last_opened = topic, body
        return self._last_sealed

    def outgoing_all(self, topics: Sequence[str], bodies: Sequence[bytes]) -> Sequence[bytes]:
        """Do `outgoing` for each message."""
        if self._sealer.has_rules or not self._own_topics.issuperset(topics) or _has_mark(bodies):
            return list(map(self.outgoing, topics, bodies, strict=False))
        return bodies

    def opened(self, message: RpcMessage) -> bytes:
        """Return the payload of a sealed message. Raises SealedContentError."""
        if message.data is not self._last_sealed or message.topic != self._last_topic:
            self._last_opened = self._sealer.open("topic", message.topic, message.data)
            self._last_sealed, self._last_topic = message.data, message.topic
        return self._last_opened

    def admitted_bodies(self, messages: Sequence[RpcMessage]) -> list[bytes] | None:
        """Return the opened payloads of an authentic batch that `admission` would admit; None when in doubt."""
        author, topic, topics, sealed = messages[0].author, "", 0, 0
        bodies: list[bytes] = []
        for message in messages:
            if message.topic != topic or not topics:
                topic, topics = message.topic, topics + 1
                if (author, topic) not in self._admitted and not self._admit(author, topic):
                    return None
            bodies.append(message.data)
            if message.data[:MARK_BYTES] == MARK:
                sealed += 1
        if not sealed:
            return bodies
        try:
            if sealed == len(bodies) and topics == 1:
                return self._sealer.open_all("topic", messages[0].topic, bodies)
            return [self.opened(each) if each.data.startswith(MARK) else each.data for each in messages]
        except SealedContentError:
            return None

    def _admit(self, author: bytes, topic: str) -> bool:
        if not self.rights.allows(author_id(author), RightKind.PUBLISH, topic):
            return False
        if len(self._admitted) >= _KEPT_MAX:
            self._admitted.clear()
        self._admitted.add((author, topic))
        return True

    def admission(self, message: RpcMessage, may_wait: bool) -> Admission:
        """Judge a message whose signature holds."""
        if (message.author, message.topic) not in self._admitted and not self._admit(message.author, message.topic):
            return self._refusal(peer_id_from_bytes(message.author), message.topic, may_wait)
        if message.data[:MARK_BYTES] == MARK:
            try:
                self.opened(message)
            except SealedContentError as error:
                if may_wait and self._sealer.awaits_key(message.data):
                    return "wait"
                self._dropped("not_opened", f"{message.topic}: {error}")
                return "forward"
        return "admit"

    def wait_s(self, message: RpcMessage) -> float:
        """Return how long a message may wait for a certificate or key, counted from its arrival."""
        if not self._network.knows_certificate(author_id(message.author)):
            return _ASKED_WAIT_S
        return self._network.uplink.timeout_s(_EARLY_WAIT_S, 4)

    def _refusal(self, author: PeerId, topic: str, may_wait: bool) -> Admission:
        if self.rights.of(author) is not None:
            self._dropped("denied", denial_text(author, RightKind.PUBLISH, topic))
        elif self.rights.is_shut_out(author):
            self._counters["messages_dropped_author_shut_out"] += 1
        elif may_wait:
            self._network.want_certificates((author,))
            return "wait"
        else:
            self._dropped("author_unknown", f"{author} has no valid certificate here")
        return "deny"

    def _dropped(self, counter: str, why: str) -> None:
        self._counters[f"messages_dropped_{counter}"] += 1
        if not self._lines.take(trio.current_time()):
            logger.warning("dropped a message of a topic: %r; counted as pubsub_messages_dropped_%s", why, counter)


def _has_mark(bodies: Sequence[bytes]) -> bool:
    return any(map(bytes.startswith, bodies, repeat(MARK)))
