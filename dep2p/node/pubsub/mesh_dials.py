"""Connects the subscribers of busy topics to each other, so that a mesh carries their messages instead of the hubs."""

import hashlib
from collections.abc import Callable, Sequence
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId

_PAUSE: Final = Backoff(first_s=4.0, max_s=300.0)
"""The pause after a round of dials. It grows while they all fail, as they do between members behind routers."""
_RETRY_S: Final = 900.0
_DIALS_MAX: Final = 16


class MeshDials:
    """The dials of one realm. ``hold`` keeps the connection to a member open for some minutes."""

    def __init__(self, pubsub: PubSub, membership: Membership, hold: Callable[[PeerId], None]) -> None:
        self._pubsub = pubsub
        self._membership = membership
        self._hold = hold
        self._busy: dict[str, None] = {}
        self._wake = Flag(trio.Event)
        self._retry_at: dict[PeerId, float] = {}
        pubsub.hubs.on_busy = self._on_busy

    def _on_busy(self, names: Sequence[str]) -> None:
        for peer in self._pubsub.hubs.gossiping(names):
            self._hold(peer)
        self._busy = {name: None for name in (*self._busy, *names) if name in self._pubsub.topics_by_name}
        self._wake.set()

    async def run(self) -> None:
        """Serve until cancelled."""
        failures = 0
        while True:
            await self._wake.wait()
            self._wake.clear()
            peers = self._choose()
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    nursery.start_soon(self._dial, peer)
            failures = failures + 1 if peers and all(peer in self._retry_at for peer in peers) else 0
            await trio.sleep(_PAUSE.after(1 + failures))

    def _choose(self) -> list[PeerId]:
        """Each node has its own order of members, which is the same for all topics, so that they share connections."""
        pubsub, topology, now = self._pubsub, self._membership.topology, trio.current_time()
        busy, self._busy = self._busy, {}
        self._retry_at = {peer: at for peer, at in self._retry_at.items() if at > now}
        wanted = {name: pubsub.hubs.mesh_shortfall(name) for name in busy if name in pubsub.topics_by_name}
        if not any(wanted.values()):
            return []
        own = self._membership.rights.own

        def is_worth_a_dial(peer: PeerId) -> bool:
            is_new = peer in topology.full_members() and not (pubsub.is_neighbour(peer) or peer in self._retry_at)
            return is_new and bool(topology.direct_addrs(peer))

        def rank(peer: PeerId) -> tuple[bool, bytes]:
            return not topology.is_dialable(peer), hashlib.sha256(f"{own}|{peer}".encode()).digest()

        chosen: dict[PeerId, None] = {}
        for name, count in wanted.items():
            subscribers = pubsub.interest.subscribers_of(name) if count else ()
            chosen |= dict.fromkeys(sorted(filter(is_worth_a_dial, subscribers), key=rank)[:count])
        return list(chosen)[:_DIALS_MAX]

    async def _dial(self, peer: PeerId) -> None:
        self._pubsub.counters_by_name["mesh_dials"] += 1
        await self._membership.probe(peer, self._membership.topology.direct_addrs(peer))
        if not self._pubsub.is_neighbour(peer):
            self._retry_at[peer] = trio.current_time() + _RETRY_S
