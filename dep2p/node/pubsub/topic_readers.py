"""Finds the subscribers of a topic beyond a node's neighbours (docs/spec/pubsub.md §5.3 to §5.5).

Hubs normally report them, and pass messages on. Where that cannot work, members name their subscriptions in their
records (`announced_topics`), and publishers connect to them (`subscriber_dials`). Members that only show messages are
not expected to answer (`viewers`). This module runs the three, and combines what they know.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.host.interface import is_tunnelled
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.announced_topics import AnnouncedTopics
from dep2p.node.pubsub.mesh_dials import MeshDials
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.subscriber_dials import SubscriberDials
from dep2p.node.pubsub.viewers import VIEWER_NAME, TopicViewers
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.types import PeerId

_LOOKUPS_MAX: Final = 32
_LOOK_S: Final = 2.0
_REVIEW_S: Final = 30.0
"""The longest time between two reviews while any subscription is announced, or any connection is held."""


class TopicReaders:
    """Finds the subscribers of one realm's topics. Sets itself as `PubSub.readers`."""

    def __init__(self, messaging: Messaging, pubsub: PubSub, membership: Membership) -> None:
        self._messaging = messaging
        self._viewers = TopicViewers(messaging, pubsub, membership)
        self._pubsub = pubsub
        self._membership = membership
        self._topology = membership.topology
        self.must_connect: bool = self._topology.is_leaf
        self.first_contact: Callable[[str], Awaitable[None]] | None = None
        """Set while the node starts or meets a first member: waits briefly until a topic's subscribers are known."""
        self._announced = AnnouncedTopics(pubsub, membership)
        self._dials = SubscriberDials(pubsub, membership, self._announced, self.review)
        self._wake = Flag(trio.Event)
        self._mesh_dials = MeshDials(pubsub, membership, self._dials.hold)
        pubsub.readers = self
        self._topology.leaf_towards = pubsub.interest.neighbour_towards

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        ends = (
            self._messaging.on_request(VIEWER_NAME, self._viewers.answer),
            self._membership.subscribe(lambda _event: self.review()),
            self._membership.rights.subscribe(self.review),
            self._topology.subscribe(self._on_topology),
        )
        try:
            for peer in self._topology.members_up():
                self._on_topology(peer)
            task_status.started()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._mesh_dials.run)
                await self._announce_uncarried()
        finally:
            for end in ends:
                end()

    async def _announce_uncarried(self) -> None:
        while True:
            self._wake.clear()
            names = self._announced.announce_own()
            self._refresh()
            await self._dials.join_meshes(names)
            self._dials.release_unneeded()
            await trio.sleep(_LOOK_S)
            is_needed = names or self._announced.by_name or self._dials.is_holding
            with trio.move_on_after(_REVIEW_S if is_needed else math.inf):
                await self._wake.wait()

    async def drain(self) -> None:
        """Do nothing."""
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._dials.counts)

    def stats(self) -> dict[str, int]:
        """Return the number of topics and patterns in members' records."""
        return {"announced": len(self._announced.by_name)}

    @property
    def has_announced(self) -> bool:
        """Whether members name subscriptions in their records, so that `connect` depends on the topic."""
        return bool(self._announced.by_name)

    def review(self) -> None:
        """Decide again which subscriptions this node names in its record."""
        self._wake.set()

    def _on_topology(self, peer: PeerId) -> None:
        self._pubsub.set_leaf(self._topology.is_leaf and not self._topology.has_only_leaves)
        self._pubsub.hubs.set_hub(self._topology.is_hub or self._topology.has_only_leaves)
        if self._topology.is_attached(peer) or peer in self._topology.hubs():
            self._pubsub.add_neighbour(peer)
        if self._topology.is_leaf and not self._topology.hubs():
            for other in self._topology.members_up():
                if (way := self._membership.verified_connection(other)) and not is_tunnelled(way):
                    self._pubsub.add_neighbour(other)
        self.review()

    def viewing(self, name: str) -> AbstractAsyncContextManager[None]:
        """Join a topic or pattern for a block, without becoming an expected reader. Raises as `PubSub.join`."""
        return self._viewers.viewing(name)

    async def expected(self, topic: str) -> list[PeerId]:
        """Return the members that should get a message: the subscribers, and those that were until they went down."""
        await self._pubsub.hubs.learn_all(topic)
        await self._announced.look_up(topic)
        absent = self._pubsub.interest.absent_subscribers(topic, trio.current_time())
        peers = self._readers(topic, await self._expected_back(absent))
        viewers = await self._viewers.among(peers, topic)
        return [peer for peer in peers if peer not in viewers or peer in absent]

    def present(self, topic: str) -> list[PeerId]:
        """Return the subscribers that pub/sub or their records show now, without asking any member."""
        return self._readers(topic, [])

    async def viewers(self, topic: str, declared: Sequence[PeerId]) -> frozenset[PeerId]:
        """Return the members that confirm that they only view a topic, of those that declare or announce it."""
        found = {peer for peer in declared if await self._viewers.only_views(peer, topic)}
        if self._membership.announced(VIEWER_NAME):
            others = [peer for peer in self.present(topic) if peer not in declared]
            found |= await self._viewers.among(others, topic, looks_up=False)
        return frozenset(found)

    def _readers(self, topic: str, others: list[PeerId]) -> list[PeerId]:
        announcing = [peer for name in self._routes(topic) for peer in self._announced.by_name[name]]
        others += filter(self._announced.has_record, announcing)
        if not self._topology.is_leaf:
            others = [peer for peer in others if self._is_member(peer)]
        peers = [*self._pubsub.hubs.subscribers(topic), *others]
        return [peer for peer in dict.fromkeys(peers) if self._announced.may_read(peer, topic)]

    def _is_member(self, peer: PeerId) -> bool:
        return self._membership.rights.of(peer) is not None or self._membership.lapsed_rights_of(peer) is not None

    async def _expected_back(self, absent: list[PeerId]) -> list[PeerId]:
        """Return the absent members that may come back. A leaf asks its hub, and keeps any that it cannot look up."""
        membership, known = self._membership, len(absent)
        if self._topology.is_leaf and absent:
            known = _LOOKUPS_MAX if self._topology.hubs() else 0
            async with trio.open_nursery() as nursery:
                for peer in absent[:known]:
                    nursery.start_soon(membership.look_up, MemberQuery("peer", peer))
        return [*filter(membership.topology.is_expected_back, absent[:known]), *absent[known:]]

    # Without hubs

    async def connect(self, topic: str) -> None:
        """Connect to the members that name a route of a topic in their records, unless messages reach them anyway."""
        if self.first_contact is not None:
            await self.first_contact(topic)
        await self._announced.look_up(topic)
        for name in self._routes(topic):
            await self._dials.reach(name)

    def _routes(self, topic: str) -> list[str]:
        self._refresh()
        return self._announced.routes(topic)

    def _refresh(self) -> None:
        self._announced.refresh()
        self.must_connect = self._topology.is_leaf or self.has_announced or self.first_contact is not None
