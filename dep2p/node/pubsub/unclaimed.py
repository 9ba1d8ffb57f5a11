"""Keeps the queued publishes that have reached only subscriptions whose entry still waits for the neighbours.

Their author has stopped holding them, but a timeout may yet cancel that entry. They then go to the next subscription,
as if the author still held them. The plain publishes of that author which follow them stay too, since they may have
waited behind them. Other members' plain publishes are not kept: they would pass for live ones, and hide a gap.

Invariant: each subscription that is being entered has all that is kept for its topics, so the first to finish claims
it. A group takes no part, since two of its workers would get the same job.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import trio

from dep2p.base.seams import time
from dep2p.base.topic_patterns import matches
from dep2p.gossipsub.headers import OwnHeader
from dep2p.gossipsub.params import GossipParams
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId


class _Kept(NamedTuple):
    message: TopicMessage
    until_s: float


def _may_yet_be_cancelled(reader: Subscription) -> bool:
    return reader.announcer is not None and reader.announcer.is_waiting and reader.group is None


class UnclaimedMessages:
    """Has the same bounds of age and size as an author's queue."""

    def __init__(
        self, params: GossipParams, counters: Counter[str], matching: Callable[[str], Sequence[SharedTopic]]
    ) -> None:
        self.topics: Counter[str] = Counter()
        """The number of kept messages of each topic that has any."""
        self._params = params
        self._counters = counters
        self._matching = matching
        self._kept: deque[_Kept] = deque()
        self._authors = Counter[tuple[str, PeerId | None]]()
        """The number of kept messages, by topic and author."""
        self._bytes = 0

    def note(self, message: TopicMessage, readers: Sequence[Subscription]) -> None:
        """Take a marked message, or one that follows it in its topic."""
        if readers and all(map(_may_yet_be_cancelled, readers)):
            if OwnHeader.QUEUED in message.headers.own or (message.topic, message.sender) in self._authors:
                self._keep(message)
        elif message.topic in self.topics:
            self.claim(message.topic)

    def of(self, name: str) -> list[TopicMessage]:
        """Return what is kept for a topic or pattern."""
        now = trio.current_time()
        expired = [each.message for each in self._kept if each.until_s <= now]
        self._kept = deque(each for each in self._kept if now < each.until_s)
        for message in expired:
            self._drop(message)
        return [each.message for each in self._kept if matches(name, each.message.topic)]

    def claim(self, name: str) -> None:
        """Forget what is kept for a topic or pattern."""
        kept, self._kept = self._kept, deque()
        for each in kept:
            if matches(name, each.message.topic):
                self._release(each.message)
            else:
                self._kept.append(each)

    def _keep(self, message: TopicMessage) -> None:
        params = self._params
        life_s = params.pending_publish_ttl_s
        # The message was signed before it waited at its author, so only the two clocks can tell how long that was.
        if type(until_ms := message.headers.own.get(OwnHeader.QUEUED)) is int:
            life_s = min(life_s, until_ms / 1000 - time.time())
        self._kept.append(_Kept(message, trio.current_time() + life_s))
        self._bytes += len(message.body)
        self.topics[message.topic] += 1
        self._authors[message.topic, message.sender] += 1
        while len(self._kept) > params.pending_publish_items_max or self._bytes > params.pending_publish_bytes_max:
            self._drop(self._kept.popleft().message)

    def _drop(self, message: TopicMessage) -> None:
        """Forget a message. That is no loss while a subscription that is being entered has it."""
        readers = (one for each in self._matching(message.topic) for one in each.subscriptions)
        if not any(map(_may_yet_be_cancelled, readers)):
            self._counters["queued_publishes_dropped_unclaimed"] += 1
        self._release(message)

    def _release(self, message: TopicMessage) -> None:
        self._bytes -= len(message.body)
        self.topics[message.topic] -= 1
        if not self.topics[message.topic]:
            del self.topics[message.topic]
        self._authors[author := (message.topic, message.sender)] -= 1
        if not self._authors[author]:
            del self._authors[author]
