"""Pub/sub as the log uses it: for messages that the log brings to their readers itself (docs/design/log.md).

Gossip carries such a message only if it has other subscribers too. Its header then lists the members that ignore that
copy, which could overtake earlier messages in the log.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final, Protocol

import trio
from msgspec import Struct

from dep2p.gossipsub.headers import MessageHeaders, OwnHeader, message_headers
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.node.pubsub.publisher import Publishing
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.node.pubsub.trace_sink import RouterTrace
from dep2p.topic_types import PublishResult
from dep2p.types import PeerId, peer_id_bytes

_MARK_BYTES: Final = 6
MARKS_MAX: Final = 1_024


class GroupChoice(Struct, frozen=True, gc=False):
    """What a copy of a message means to the groups of a node."""

    is_open: bool
    """Whether they choose their worker themselves. Otherwise each gets a copy of its own from the author."""
    sent_to: bytes | None
    """See `TopicRecord.sent_to`."""


class LoggingPubSub(Protocol):
    """The pub/sub of a realm."""

    joined: JoinedTopics
    retaining: dict[object, list[RpcMessage]]

    @property
    def router_trace(self) -> RouterTrace: ...
    def wake(self) -> None: ...
    def deliver_local(self, message: RpcMessage, origin: object | None) -> int: ...


@lru_cache(maxsize=4_096)
def mark_of(peer: PeerId) -> bytes:
    """Return the bytes that stand for a member in a header: the end of its public key."""
    return peer_id_bytes(peer)[-_MARK_BYTES:]


def has_mark(mark: bytes, headers: MessageHeaders) -> bool:
    """Whether the publisher's log brings a message to the member with this mark."""
    marks = headers.own.get(OwnHeader.LOGGED_FOR)
    return isinstance(marks, bytes) and mark in marks


def with_marks(headers: MessageHeaders, members: Iterable[PeerId]) -> MessageHeaders:
    """Return the headers for a message that gossip carries too. Raises ``ValueError`` when they are too large."""
    return message_headers(headers, {**headers.own, OwnHeader.LOGGED_FOR: b"".join(map(mark_of, members))})


def _id_of(author: bytes, seqno: bytes) -> bytes:
    return sha256(author + seqno).digest()[:16]


class LoggedTopics:
    """Numbers this node's messages, and finds the subscriptions for those that lanes bring."""

    def __init__(
        self,
        pubsub: LoggingPubSub,
        router: Router,
        publishing: Publishing,
        matching: Callable[[str], Sequence[SharedTopic]],
        own: PeerId,
    ) -> None:
        self._pubsub = pubsub
        self._router = router
        self._publishing = publishing
        self._matching = matching
        self._own = own
        self._author = peer_id_bytes(own)
        self._mark = mark_of(own)

    # Own messages

    def check(self, topic: str, size_bytes: int) -> None:
        """Check a topic, and the size of data and headers. Raises ``ValueError``, MessageTooLargeError."""
        self._router.publisher.check(topic, size_bytes)

    def are_valid(self, topics: set[str]) -> bool:
        """Whether all these topics pass `check`."""
        return self._router.publisher.are_valid(topics)

    async def pace(self, topic: str, size_bytes: int, *, wait: bool, is_gossiped: bool) -> None:
        """Wait for the rate limit, and for room in the queues of gossip. Raises RateLimitedError without ``wait``."""
        await self._publishing.pace(topic, size_bytes if is_gossiped else None, wait=wait)

    def try_pace(self, count: int = 1) -> bool:
        """Do `pace` for messages that gossip does not carry. Returns False, with nothing done, if it would wait."""
        return self._router.publisher.try_rate(trio.current_time(), count)

    def publish(
        self, topic: str, data: bytes, headers: MessageHeaders, origin: object | None, *, is_own_reader: bool
    ) -> tuple[RpcMessage, PublishResult]:
        """Give a checked message its number, and send it by gossip if its headers say so.

        Local subscriptions get it now, unless this node is one of the readers in the log.
        """
        pubsub, own = self._pubsub, headers.own
        sent_to, dropped = tuple[PeerId, ...](), tuple[PeerId, ...]()
        if OwnHeader.LOGGED_FOR in own or OwnHeader.RETAIN in own:  # gossip and keepers need a signature of its own
            pubsub.wake()
            message, sent_to, dropped = self._publishing.compose(topic, data, headers, OwnHeader.LOGGED_FOR in own)
        else:
            seqno = self._publishing.take_seqno()
            message = RpcMessage(_id_of(self._author, seqno), self._author, seqno, topic, data, headers=headers)
        number = int.from_bytes(message.seqno)
        self._publishing.log.add(number, "")  # a subscriber that lacks it has not missed it: it is only late
        if pubsub.router_trace.log is not None:
            pubsub.router_trace.published(message, trio.current_time())
        if is_own_reader:
            pubsub.retaining.get(own.get(OwnHeader.RETAIN), []).append(message)
            self.count(message, None)
            local = sum(one.hears(origin) for state in self._matching(topic) for one in state.subscriptions)
        else:
            local = pubsub.deliver_local(message, origin)
        return message, PublishResult(message.id, sent_to, False, dropped, number, local)

    def is_unobserved(self, topics: Iterable[str]) -> bool:
        """Whether no subscription, handle or trace of this node takes note of a publish to these topics."""
        return self._pubsub.router_trace.log is None and not any(map(self._matching, topics))

    def publish_unobserved(self, count: int) -> tuple[range, list[PublishResult]]:
        """Do `publish` for so many such messages, which gossip does not carry. Returns their seqnos and results."""
        first, author = int.from_bytes(self._publishing.take_seqno()), self._author
        self._router.publisher.seqnos.take(count - 1)
        self._publishing.log.add_all(first, [""] * count)
        seqnos = range(first, first + count)
        return seqnos, [PublishResult(_id_of(author, each.to_bytes(8)), (), False, (), each) for each in seqnos]

    def next_hops(self, topic: str, sender: PeerId | None) -> list[PeerId]:
        """See `Router.next_hops`."""
        self._pubsub.wake()
        return self._router.next_hops(topic, sender, trio.current_time())

    # Messages from lanes

    def is_brought(self, headers: MessageHeaders) -> bool:
        """Whether this node ignores the copy that gossip brings."""
        return has_mark(self._mark, headers)

    def programs(self, topic: str, *, with_groups: bool = True) -> list[Subscription]:
        """Return the subscriptions of this node's programs to a topic."""
        found = [one for state in self._matching(topic) for one in state.subscriptions if one.is_program]
        return found if with_groups else [one for one in found if one.group is None]

    def chosen(self, message: RpcMessage, origin: object | None, groups: GroupChoice) -> list[Subscription]:
        """Return those of the `programs` that get a message: of a group, one in the realm."""
        found: list[Subscription] = []
        for state in self._matching(message.topic):
            if state.groups and groups.is_open:
                found += state.chosen(message.id, message.topic, self._pubsub.joined.groups, groups.sent_to)
            else:
                found += [one for one in state.subscriptions if one.group is None]
        return [one for one in found if one.is_program and one.hears(origin)]

    def count(self, message: RpcMessage, author: PeerId | None) -> None:
        """Show a message in the monitor."""
        for state in self._matching(message.topic):
            state.activity.note(message, author, is_recorded=False)

    def arrived(self, message: RpcMessage, author: PeerId) -> None:
        """Count a message of another member that gossip has not brought."""
        self.count(message, author)
        if OwnHeader.RETAIN in (own := message.headers.own) and OwnHeader.LOGGED_FOR not in own:
            self._pubsub.wake()  # its value comes too, and is then known to be no news
            self._router.mark_seen(message.id, trio.current_time(), message.author, message.seqno)
