"""Tells from the members' records which of them may have a copy of a capturing queue."""

from collections.abc import Callable
from typing import Final

import trio

from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.node.wiring.queue_owners import QueueOwners
from dep2p.protocols.capture.wire import CAPTURE_KINDS
from dep2p.protocols.queues.hosts import ANNOUNCED_AS, FAILOVER_KIND, MORE_KIND, SECOND_KIND, HostedQueue, chosen_host
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import ANSWER_MAX
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

_ANSWER_S: Final = 5.0


class QueueCopies:
    """The `CopyDirectory` of one realm."""

    def __init__(
        self,
        membership: Membership,
        owners: QueueOwners,
        own_queue: Callable[[str], HostedQueue | None],
        captures_here: Callable[[str], bool],
    ) -> None:
        self._membership = membership
        self._rights = membership.rights
        self._owners = owners
        self._own_queue = own_queue
        self._captures_here = captures_here

    def _announcing(self, *kinds: str, name: str | None = None) -> set[PeerId]:
        announced = (each for kind in kinds for each in self._membership.announced(kind).items())
        return {peer for its_name, peers in announced if name in (None, its_name) for peer in peers}

    def is_plain(self, name: str, host: PeerId) -> bool:
        """Return whether a member's queue is known to capture nothing."""
        if host == self._rights.own:
            return self._own_queue(name) is not None and not self._captures_here(name)
        # Other hosts count too, because a record may keep the name of a deleted capture for a moment.
        hosts = self._announcing(ANNOUNCED_AS, SECOND_KIND, name=name)
        may_capture = self._captures_here(name) or not hosts.isdisjoint(self._announcing(*CAPTURE_KINDS.values()))
        return host in hosts and not may_capture

    async def _look_up(self, name: str, kind: str) -> None:
        """Fetch the members that have captures of a kind. If they are too many, fetch those that have the queue."""
        if await self._membership.look_up(MemberQuery("group", "", kind)) >= ANSWER_MAX:
            for claim in (ANNOUNCED_AS, SECOND_KIND):
                await self._membership.look_up(MemberQuery("group", name, claim))

    async def hosts_of(self, name: str, origin: PeerId | None) -> list[PeerId]:
        """Return the members that may have a copy, also absent ones.

        A member that has only a second queue of the name must be allowed to administer it, or it could attract workers.
        """
        rights, topology = self._rights, self._membership.topology
        if origin is not None and rights.removal(rights.own):
            return [origin]
        if topology.is_leaf and topology.hubs():
            async with trio.open_nursery() as nursery:
                for kind in CAPTURE_KINDS.values():
                    nursery.start_soon(self._look_up, name, kind)
        capturing = self._announcing(*CAPTURE_KINDS.values())
        owning = self._announcing(ANNOUNCED_AS, name=name)
        others = self._announcing(SECOND_KIND, name=name) | self._announcing(MORE_KIND)
        others |= set(filter(self.may_answer, capturing))  # a record may lack the name of a new queue
        if (own := self._own_queue(name)) is not None:  # by the same rule, so that all workers ask the same copies
            capturing.add(own.host)
            (others if own.claim == "second" else owning).add(own.host)
        trusted = owning | {peer for peer in others if not rights.lacks(peer, RightKind.QUEUE_ADMINISTER, name)}
        hosts = {peer for peer in capturing & trusted if not rights.lacks(peer, RightKind.QUEUE_HOST, name)}
        if origin is not None and not rights.is_shut_out(origin):
            if self.may_answer(origin) or topology.is_expected_back(origin):
                hosts.add(origin)
        return sorted(hosts)

    async def owner_of(self, name: str) -> PeerId:
        """Return the owner of a name, even if this node has a second queue. Raises as `chosen_host`."""
        own = self._own_queue(name)
        if own is not None and own.claim != "second":
            return own.host
        return chosen_host(name, await self._owners.search(name)).host

    def may_answer(self, peer: PeerId) -> bool:
        """Return whether a request can reach a member, or a node that shares its store."""
        nodes = [peer, *self._membership.announced(FAILOVER_KIND).get(peer, ())]
        return not self._rights.is_shut_out(peer) and any(map(self._membership.topology.is_reachable, nodes))

    def answer_timeout_s(self, peer: PeerId) -> float:
        """Return how long to wait for a member's answer."""
        return self._membership.topology.timeout_s(_ANSWER_S, CONNECT_ROUND_TRIPS, peer)
