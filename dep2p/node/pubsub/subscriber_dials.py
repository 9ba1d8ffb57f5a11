"""Connects to the members that announce a subscription in their records, and keeps those connections while they are
needed (docs/spec/pubsub.md §5.4).

The full members that subscribe to a name dial each other, and so form one mesh. A publisher then needs only one of
them, its *forwarder*. A leaf forwards nothing and is in no mesh, so a publisher dials each leaf itself.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import Dep2pError
from dep2p.node.pubsub.announced_topics import AnnouncedTopics
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.protocols.realm.peer_selection import KEPT_MAX
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

_HOLDER: Final = "pubsub"
_HOLD_S: Final = 300.0
"""How long the connection to a subscriber is kept after this node last needed it."""
_CONNECT_S: Final = 2.5
_POLL_S: Final = 0.01
_RETRY_S: Final = 30.0
"""Seconds before an unreachable subscriber is dialed again."""


class SubscriberDials:
    """The dials of one realm. ``on_hold`` is called for each new hold, which needs a later `release_unneeded`."""

    def __init__(
        self, pubsub: PubSub, membership: Membership, announced: AnnouncedTopics, on_hold: Callable[[], None]
    ) -> None:
        self.counts: Counter[str] = Counter()
        self._pubsub = pubsub
        self._membership = membership
        self._topology = membership.topology
        self._announced = announced
        self._on_hold = on_hold
        self._failed_until: dict[PeerId, float] = {}
        self._held_until: dict[PeerId, float] = {}

    async def reach(self, name: str) -> None:
        """For a publisher, connect to one forwarder of an announced name, and to each leaf that announces it."""
        candidates = self._candidates(name)
        if self._announced.is_carried(name):  # then hubs know who is up, and a publish need not wait for the others
            candidates = list(filter(self._topology.is_reachable, candidates))
        if not candidates:
            return
        forwarders = [peer for peer in candidates if not self._topology.is_leaf_peer(peer)]
        with trio.move_on_after(2 * self._connect_s):  # time for a second forwarder, if the first is silent
            async with trio.open_nursery() as nursery:
                for leaf in [peer for peer in candidates if peer not in forwarders][:KEPT_MAX]:
                    nursery.start_soon(self._connect, leaf, name)
                for peer in () if self._forwarders(name) else forwarders:
                    if await self._connect(peer, name):
                        break

    async def join_meshes(self, names: Sequence[str]) -> None:
        """Connect to other subscribers of this node's topics, so that they all form one mesh."""
        async with trio.open_nursery() as nursery:
            for name in () if self._topology.is_leaf else names:
                others = [peer for peer in self._candidates(name) if not self._topology.is_leaf_peer(peer)]
                for peer in others[: max(0, self._pubsub.params.d_lo - self._forwarders(name))]:
                    nursery.start_soon(self._connect, peer, name)

    @property
    def _connect_s(self) -> float:
        return self._topology.timeout_s(_CONNECT_S, CONNECT_ROUND_TRIPS)

    def _forwarders(self, name: str) -> int:
        """Count the known subscribers that are in the mesh of those that announce a name."""
        known = self._pubsub.interest.subscribers_of(name)
        return sum(
            peer in known and not self._topology.is_leaf_peer(peer) for peer in self._announced.by_name.get(name, ())
        )

    def _candidates(self, name: str) -> list[PeerId]:
        """Keep the connections to the subscribers that announce a name. Return the others that are worth a dial, in an
        order that differs for each node, so that publishers dial different ones."""
        now, membership = trio.current_time(), self._membership
        self._failed_until = {peer: until for peer, until in self._failed_until.items() if until > now}
        known, found = self._pubsub.interest.subscribers_of(name), list[PeerId]()
        for peer in self._announced.by_name.get(name, ()):
            if peer in known:
                if self._pubsub.is_neighbour(peer):
                    self.hold(peer)
            elif peer not in self._failed_until and membership.rights.allows(peer, RightKind.SUBSCRIBE, name):
                found.append(peer)
        return sorted(
            found,
            key=lambda peer: (
                not self._announced.has_record(peer),
                zlib.crc32(f"{membership.rights.own}{peer}".encode()),
            ),
        )

    @property
    def is_holding(self) -> bool:
        """Whether any connection is kept for a subscriber."""
        return bool(self._held_until)

    def hold(self, peer: PeerId) -> None:
        """Keep the connection to a member for the next `_HOLD_S`."""
        if peer not in self._held_until:
            self._topology.hold(peer, _HOLDER)
            self._on_hold()
        self._held_until[peer] = trio.current_time() + _HOLD_S

    def release_unneeded(self) -> None:
        """End the holds whose time is up."""
        now = trio.current_time()
        for peer in [peer for peer, until in self._held_until.items() if until <= now]:
            del self._held_until[peer]
            self._topology.release(peer, _HOLDER)

    async def _connect(self, peer: PeerId, name: str) -> bool:
        """Return whether the member is a neighbour with that subscription now."""
        self.counts["dials"] += 1
        try:
            with suppress(Dep2pError), trio.move_on_after(self._connect_s):
                await self._membership.connect(peer, timeout_s=self._connect_s)
                self._pubsub.add_neighbour(peer)
                while peer not in self._pubsub.interest.subscribers_of(name):  # noqa: ASYNC110  (once for a connection)
                    await trio.sleep(_POLL_S)
                self.hold(peer)
        finally:
            is_there = peer in self._pubsub.interest.subscribers_of(name)
            self._failed_until[peer] = 0.0 if is_there else trio.current_time() + _RETRY_S
        return is_there
