"""Finds the member that owns a queue's name in a realm (docs/spec/queue.md, "Names").

A name belongs to the member that created the queue first. A later host announces its queue as a *second* one, which
only its own programs and ``--peer`` reach. Nodes do not rely on that: each remembers the owner of every name that it
has used, and stays with that owner while it is absent. When several members claim a name that a node has never used,
the node refuses to choose.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from dep2p.errors import Dep2pError, QueueNotFoundError
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.node.wiring.queue_store import NodeQueueStore, QueueServiceOnDemand
from dep2p.protocols.capture.wire import Capture
from dep2p.protocols.queues.hosts import ANNOUNCED_AS, FAILOVER_KIND, MORE_KIND, SECOND_KIND, HostedQueue, NameClaim
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId
lazy from dep2p.protocols.queues.admin import FailoverGroupInfo, ReadFailoverGroup

_ASK_S: Final = 3.0
_TWIN_S: Final = 0.5
"""How long the other nodes of a group have to answer, once one has answered as their owner."""
_ASKED_MAX: Final = 32
_RECORD_WAIT_S: Final = 0.5
"""Seconds to wait for the record of a member that has just created its first queue."""


class QueueOwners:
    """What this node knows of the other members' queue names in one realm."""

    def __init__(self, membership: Membership, store: NodeQueueStore, queues: QueueServiceOnDemand) -> None:
        self._membership = membership
        self._rights = membership.rights
        self._store = store
        self._queues = queues

    def hosted(self, name: str, peer: PeerId, claim: NameClaim = "owner") -> HostedQueue:
        """Describe a member's queue."""
        is_here, realm_id = peer == self._rights.own, self._membership.realm_id
        is_up = is_here or self._membership.is_up(peer)
        return HostedQueue(name=name, realm_id=realm_id, host=peer, is_here=is_here, is_up=is_up, claim=claim)

    def listing(self, own_names: Sequence[str]) -> list[HostedQueue]:
        """Return the queues in other members' records, and those whose names this node claims."""
        claims = self._announced(ANNOUNCED_AS)
        for name in own_names:
            claims.setdefault(name, []).append(self._rights.own)
        found = [each for name, peers in claims.items() for each in self._judged(name, peers)]
        seconds = self._announced(SECOND_KIND).items()
        return found + [self.hosted(name, peer, "second") for name, peers in seconds for peer in peers]

    async def search(self, name: str) -> list[HostedQueue]:
        """Return the owner of a name, and remember it. If the name is contested, return all that claim it."""
        owner = self._membership.queue_owner(name)
        await self._look_up(name, owner)
        found = [] if owner is None else await self._held_by(owner, name)
        if not found:
            deadline_s = trio.current_time() + _RECORD_WAIT_S
            peers = await self._claimants(name)
            if not peers:  # a change of a record may wait for seconds
                peers = await self._ask_among([each.host for each in self.listing(())], name)
            if not peers:
                await trio.sleep_until(deadline_s)
                peers = self._announced(ANNOUNCED_AS).get(name, [])
            found = self._judged(name, peers)
            if len(running := list(filter(self._membership.is_up, peers))) == 1 < len(peers):
                absent = [peer for peer in peers if peer not in running]
                if await self._says_it_stands_in(running[0], absent, name):
                    found = [self.hosted(name, running[0])]
        if len(running := [each.host for each in found if each.is_up]) > 1:
            found = await self._after_failover(name, found, running)
        if not found or found[0].claim == "owner":
            self._membership.set_queue_owner(name, max(found, key=lambda each: each.is_up).host if found else None)
        return found

    async def other_owner(self, name: str, known: PeerId | None) -> PeerId | None:
        """Return the member that owns the name of one of this node's queues; None if this node may claim it.

        ``known`` is the owner that an earlier call returned, or None for a queue that was just created.
        """
        owner = known or self._membership.queue_owner(name)
        await self._look_up(name, owner)
        peers = await self._claimants(name)
        if known is None:  # a record may still list a queue that was deleted a moment ago
            peers = [peer for peer in peers if await self._hosts(peer, name) is not False]
        if peers:
            return owner if owner in peers else peers[0]
        return owner if owner is not None and await self._keeps(owner, name, [self._rights.own]) else None

    async def first_copy(self, name: str, capture: Capture) -> PeerId | None:
        """Return the member to which a capturing queue leaves a name that both claim: a copy with channels, or else
        the one with the lowest id."""
        copies = self._membership.announced(capture.kind).get(capture.pattern, ())
        for peer in sorted(self._announced(ANNOUNCED_AS).get(name, ())):
            if peer in copies and self._may_administer(peer, name):
                if await self._hosts(peer, name, with_channels=peer > self._rights.own):
                    return peer
        return None

    # Records

    async def _look_up(self, name: str, owner: PeerId | None) -> None:
        """On a leaf, fetch the records that decide who owns a name."""
        if self._membership.topology.is_leaf and (owner is None or self._membership.topology.hubs()):
            queries = [MemberQuery("group", name, ANNOUNCED_AS), MemberQuery("group", "", MORE_KIND)]
            async with trio.open_nursery() as nursery:
                for query in queries if owner is None else [*queries, MemberQuery("peer", owner)]:
                    nursery.start_soon(self._membership.look_up, query)

    def _announced(self, kind: str) -> dict[str, list[PeerId]]:
        """Return the queue names of a kind, each with the members that may host it.

        Nodes that share this node's store are left out: the last active one still has the names in its record.
        """
        own_group = [*self._store.ownership().nodes] if self._store.engine is not None else []
        if own_group:
            own = self._rights.own
            naming = self._membership.announced(FAILOVER_KIND).get(own, ())
            own_group += [peer for peer in naming if not self._membership.is_up(peer)]
        return {
            name: [
                peer
                for peer in peers
                if not self._rights.lacks(peer, RightKind.QUEUE_HOST, name) and peer not in own_group
            ]
            for name, peers in self._membership.announced(kind).items()
        }

    def _announcing(self, kind: str) -> list[PeerId]:
        return [peer for peers in self._membership.announced(kind).values() for peer in peers]

    def _vouches(self, peer: PeerId, other: PeerId) -> bool:
        """Return whether a member says that another is itself or shares its store."""
        return peer == other or peer in self._membership.announced(FAILOVER_KIND).get(other, ())

    def _stands_in(self, peer: PeerId, absent: PeerId) -> bool:
        """Return whether an absent member says that a running one shares its store, which forgets it after a day."""
        is_up = self._membership.is_up
        return is_up(peer) and absent != self._rights.own and not is_up(absent) and self._vouches(absent, peer)

    def _judged(self, name: str, peers: Sequence[PeerId]) -> list[HostedQueue]:
        """Describe the queues of the members that claim a name. A failover group claims it together."""
        is_agreed = all(self._vouches(one, other) or self._stands_in(one, other) for one in peers for other in peers)
        return [self.hosted(name, peer, "owner" if is_agreed else "contested") for peer in peers]

    def _may_administer(self, peer: PeerId, name: str) -> bool:
        return not self._rights.lacks(peer, RightKind.QUEUE_ADMINISTER, name)

    # The remembered owner

    async def _held_by(self, owner: PeerId, name: str) -> list[HostedQueue]:
        """Return the queue of the remembered owner or of its failover group; nothing if it has given up the name."""
        peers = self._announced(ANNOUNCED_AS).get(name, [])
        group = [peer for peer in peers if self._vouches(owner, peer)]
        if not group and not await self._keeps(owner, name, peers):
            return []
        if not any(map(self._membership.is_up, [owner, *group])):
            for peer in list(filter(self._membership.is_up, peers))[:_ASKED_MAX]:
                if await self._says_it_stands_in(peer, [owner], name):
                    return [self.hosted(name, peer)]
        return [self.hosted(name, peer) for peer in group or [owner]]

    async def _keeps(self, owner: PeerId, name: str, successors: Sequence[PeerId]) -> bool:
        """Return whether an owner keeps a name that its record does not list."""
        membership, member = self._membership, self._membership.member(owner)
        if self._rights.is_shut_out(owner) or self._rights.lacks(owner, RightKind.QUEUE_HOST, name):
            return False
        if not membership.topology.is_expected_back(owner) and not membership.is_up(owner):
            # It has left, was forgotten, or has no lasting identity. Then a restart makes it another member.
            may_return = member is not None and member.state == "down"
            return may_return and bool(successors) and not any(self._may_administer(peer, name) for peer in successors)
        if owner in self._announced(SECOND_KIND).get(name, ()):
            return False
        answer = await self._hosts(owner, name)
        return owner in [*self._announcing(MORE_KIND), *self._announcing(FAILOVER_KIND)] if answer is None else answer

    # Questions to members

    async def _claimants(self, name: str) -> list[PeerId]:
        """Return the members that claim a name, including those whose records have no room for it."""
        peers = self._announced(ANNOUNCED_AS).get(name, [])
        return peers + await self._ask_among([each for each in self._announcing(MORE_KIND) if each not in peers], name)

    async def _ask_among(self, peers: Sequence[PeerId], name: str) -> list[PeerId]:
        """Return those of the members that have the queue, unless they announce it as a second one."""
        found: list[PeerId] = []

        async def ask(peer: PeerId) -> None:
            if await self._hosts(peer, name):
                found.append(peer)

        async with trio.open_nursery() as nursery:
            for peer in list(filter(self._membership.is_up, dict.fromkeys(peers)))[:_ASKED_MAX]:
                nursery.start_soon(ask, peer)
        seconds = self._announced(SECOND_KIND).get(name, ()) if found else ()
        return sorted(
            peer for peer in found if peer not in seconds and not self._rights.lacks(peer, RightKind.QUEUE_HOST, name)
        )

    async def _hosts(self, peer: PeerId, name: str, *, with_channels: bool = False) -> bool | None:
        """Ask a member whether it has the queue, or has it ``with_channels``. Return None if it does not say."""
        if self._membership.is_up(peer):
            with (
                trio.move_on_after(self._membership.topology.timeout_s(_ASK_S, CONNECT_ROUND_TRIPS, peer)),
                suppress(Dep2pError),
            ):
                try:
                    info = await self._queues.service().at(peer).info(name)
                except QueueNotFoundError:
                    return False
                return bool(info.channels) or not with_channels
        return None

    async def _after_failover(
        self, name: str, found: list[HostedQueue], running: Sequence[PeerId]
    ) -> list[HostedQueue]:
        """Choose among the claimants that count as up, as a dead owner does for some seconds after a failover.

        Two that both answer as brokers are twins.
        """
        groups = await self._groups_of(running)
        brokers = [peer for peer, group in groups.items() if group.owner == peer or not group.nodes]
        if found[0].claim == "owner":  # they name each other, so any of them leads to the broker
            named = [group.owner for group in sorted(groups.values(), key=lambda group: -group.term)]
            chosen = brokers or [peer for owner in named for peer in running if peer == owner][:1] or running[:1]
            return [self.hosted(name, peer) for peer in sorted(chosen)]
        # The former owner may have died before it has announced its standby.
        if len(brokers) == 1 and self._may_administer(brokers[0], name):
            if all(each.host in groups[brokers[0]].nodes for each in found):
                return [self.hosted(name, brokers[0])]
        return found

    async def _groups_of(self, peers: Sequence[PeerId]) -> "dict[PeerId, FailoverGroupInfo]":
        """Return what those of the members that answer say of their failover groups."""
        groups: dict[PeerId, FailoverGroupInfo] = {}

        async def ask(peer: PeerId, scope: trio.CancelScope) -> None:
            if (group := await self._group_of(peer)) is not None:
                groups[peer] = group
                if group.owner == peer and all(each in group.nodes for each in peers):
                    wait_s = self._membership.topology.timeout_s(_TWIN_S, CONNECT_ROUND_TRIPS, peer)
                    scope.deadline = min(scope.deadline, trio.current_time() + wait_s)

        async with trio.open_nursery() as nursery:
            for peer in peers[:_ASKED_MAX]:
                nursery.start_soon(ask, peer, nursery.cancel_scope)
        return groups

    async def _says_it_stands_in(self, peer: PeerId, absent: Sequence[PeerId], name: str) -> bool:
        """Ask a member whether it shares its store with the absent ones, whose records may be older than it.

        Only the word of a member that may administer the queue counts.
        """
        group = await self._group_of(peer) if self._may_administer(peer, name) else None
        return group is not None and all(each in group.nodes for each in absent)

    async def _group_of(self, peer: PeerId) -> "FailoverGroupInfo | None":
        with (
            trio.move_on_after(self._membership.topology.timeout_s(_ASK_S, CONNECT_ROUND_TRIPS, peer)),
            suppress(Dep2pError),
        ):
            return await self._queues.service().ask(peer, ReadFailoverGroup())
        return None
