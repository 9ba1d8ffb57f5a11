"""Keeps queued publishes waiting while a topic has subscribers in pub/sub, but nobody reads it on them.

Such a subscriber only views the topic, holds a handle of it, or stays in it for a while after its last subscription.

Invariant: a message is held only for a subscriber whose next table of readers will reach this node, and each new table
releases what has a reader by then. So a table that lags behind a new subscription only delays the message.
"""

from collections.abc import Collection
from typing import Final

from dep2p.gossipsub.hubs.reports import SAMPLE_SIZE
from dep2p.node.delivery.readers.discovery import ReaderDiscovery
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, RowState
from dep2p.types import PeerId

_NOT_READING: Final = frozenset({ReaderKind.VIEWER, ReaderKind.JOINED, ReaderKind.NOBODY})
_LEARN_S: Final = 4.0


def _has_running_reader(rows: Collection[ReaderRow]) -> bool:
    """After a restart, a member also declares the programs that it only expects back. A viewer or a handle with the
    same filter gives them away, since those are declared only while the filter has no subscription."""
    idle = {row.filter for row in rows if row.kind in (ReaderKind.VIEWER, ReaderKind.JOINED)}
    return any(
        row.kind not in (ReaderKind.PROGRAM, ReaderKind.WORKER) or row.filter not in idle
        for row in rows
        if row.state is not RowState.CLOSED and row.kind not in _NOT_READING
    )


class UnreadTopics:
    """Implements `DeclaredReaders`."""

    def __init__(self, known: KnownReaders, links: ReaderLinks, discovery: ReaderDiscovery, pubsub: PubSub) -> None:
        self._known = known
        self._links = links
        self._discovery = discovery
        self._pubsub = pubsub
        self._hubs = pubsub.hubs

    async def learn(self, topic: str) -> None:
        """On a leaf, wait briefly until its hub has sent a topic's readers."""
        await self._discovery.learn(topic, _LEARN_S)

    def is_unread(self, topic: str) -> bool:
        """Whether a topic has subscribers, and a message to them would reach no reader."""
        self._links.want(topic)
        subscribers = self._hubs.subscribers(topic)
        for member, rows in self._known.directory.of_topic(topic).items():
            if _has_running_reader(rows) and (member in subscribers or self._is_behind(subscribers, member)):
                return False
        return bool(subscribers) and all(map(self._will_declare, subscribers))

    def may_be_read(self, topic: str) -> bool:
        """Whether a topic has a subscriber whose table of readers does not mention it yet."""
        declared = self._known.directory.of_topic(topic)
        return any(each not in declared for each in self._hubs.subscribers(topic))

    def _is_behind(self, subscribers: list[PeerId], member: PeerId) -> bool:
        """Whether a message may reach a member through others, although pub/sub here does not list that member."""
        if member == self._known.own or not self._known.is_up(member):
            return False
        if self._hubs.is_leaf:
            return len(subscribers) >= SAMPLE_SIZE - 1  # the hub's sample may have this leaf too
        return not (self._pubsub.is_neighbour(member) or self._hubs.connected())

    def _will_declare(self, subscriber: PeerId) -> bool:
        if self._known.has_refused_tables:
            return False
        return any(map(self._links.is_linked, (subscriber, *self._hubs.connected())))
