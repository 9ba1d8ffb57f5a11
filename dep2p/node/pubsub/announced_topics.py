"""The subscriptions that members name in their records, because no hub carries them (docs/spec/pubsub.md §5.4).

A hub reports the subscribers of the topics that it may read, and passes their messages on. For any other topic, a
subscriber's record is the only way for a publisher to learn of it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from dep2p.base.topic_patterns import PatternSet, has_wildcard, pattern_tokens
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.peer_selection import KEPT_MAX
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

ANNOUNCED_AS: Final = "$dep2p/topic"


class AnnouncedTopics:
    """Names this node's uncarried subscriptions in its record, and indexes those of the other members."""

    def __init__(self, pubsub: PubSub, membership: Membership) -> None:
        self.by_name: Mapping[str, Sequence[PeerId]] = {}
        """The members that announce each topic or pattern, as of the last `refresh`."""
        self._pubsub = pubsub
        self._membership = membership
        self._topology = membership.topology
        self._patterns: PatternSet[str] = PatternSet()
        self._version = -1

    # This node's subscriptions

    def announce_own(self) -> list[str]:
        """Name the joined topics and patterns whose messages may not come through hubs, and return them."""
        names = self._uncarried()
        # Patterns come first, since they cover the most if the record has no room for all.
        self._membership.announce(ANNOUNCED_AS, sorted(names, key=has_wildcard, reverse=True))
        return names

    def _uncarried(self) -> list[str]:
        pubsub = self._pubsub
        names, hubs = pubsub.topic_names(), pubsub.hubs.connected()
        if names and not (hubs or pubsub.hubs.is_hub or self._topology.is_leaf):
            # Without a hub, only neighbours hear of a subscription. That suffices while every member is one, which
            # cannot last in a realm with more members than a node keeps connections to.
            neighbours = set(pubsub.peers())
            is_apart = any(peer not in neighbours for peer in self._topology.members_up())
            return names if is_apart or self._membership.member_count > KEPT_MAX else []
        # One hub without the right is enough, because it may be the only hub of some publisher.
        return [name for name in names if not all(self.may_read(hub, name) for hub in hubs)]

    # The subscriptions of others

    def refresh(self) -> None:
        """Index the members' records again if they have changed."""
        if self._version != self._membership.offers.version:
            self._version = self._membership.offers.version
            self.by_name = self._membership.announced(ANNOUNCED_AS)
            self._patterns = PatternSet()
            for name in filter(has_wildcard, self.by_name):
                with suppress(ValueError):  # a malformed pattern matches nothing
                    self._patterns.add(pattern_tokens(name), name)

    def routes(self, topic: str) -> list[str]:
        """Return the announced names that match a topic, as of the last `refresh`."""
        return ([topic] if topic in self.by_name else []) + self._patterns.match(topic)

    async def look_up(self, topic: str) -> None:
        """On a leaf whose hub may not read a topic, fetch the records that name subscriptions."""
        if self._topology.is_leaf and not all(self.may_read(hub, topic) for hub in self._topology.hubs()):
            await self._membership.look_up(MemberQuery("group", "", ANNOUNCED_AS))

    def is_carried(self, name: str) -> bool:
        """Whether this node is a hub, or has one that may read a topic or pattern."""
        hubs = self._pubsub.hubs
        return hubs.is_hub or any(self.may_read(hub, name) for hub in hubs.connected())

    def may_read(self, peer: PeerId, name: str) -> bool:
        """Whether nothing that this node knows speaks against it: a leaf has few certificates."""
        rights = self._membership.rights
        return not (rights.lacks(peer, RightKind.SUBSCRIBE, name) or rights.is_shut_out(peer))

    def has_record(self, peer: PeerId) -> bool:
        """Whether the member was heard of within a day. Without hubs, only neighbours are known to be up or down."""
        member = self._membership.member(peer)
        return member is not None and member.expires_s > 0
