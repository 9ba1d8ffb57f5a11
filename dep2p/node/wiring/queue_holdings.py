"""Finds what only one member stores of a realm's queues: shards, the only copies of captures, and whole queues."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from dep2p.control.holdings import MemberHolding, MemberHoldings, capture_holding, queue_holding, shard_holding
from dep2p.errors import Dep2pError
from dep2p.node.queues.public.queues import Queues
from dep2p.node.realm.membership import Membership
from dep2p.protocols.capture.wire import CAPTURE_KINDS
from dep2p.protocols.queues.admin import QueueInfo
from dep2p.protocols.queues.hosts import FAILOVER_KIND, HostedQueue
from dep2p.types import PeerId

_SEARCH_S: Final = 10.0
"""A stolen laptop must not delay its removal for long by keeping silent."""
_ASKED_AT_ONCE: Final = 8
"""Of one member, which refuses more than 16."""


class HoldingsSearch:
    """One search. It asks the hosts of all queues, because only a controller knows the places of its shards."""

    def __init__(
        self, realm: str, membership: Membership, hosts: Sequence[HostedQueue], at: Callable[[PeerId], Queues]
    ) -> None:
        self._realm = realm
        self._membership = membership
        self._hosts = hosts
        self._at = at
        self._infos: dict[PeerId, dict[str, QueueInfo]] = {}
        self._answered: set[PeerId] = set()

    async def of(self, peer: PeerId) -> MemberHoldings:
        """Return the holdings of a member. One that shares its store with a standby has none."""
        if self._membership.announces(peer, FAILOVER_KIND):
            return MemberHoldings(())
        asked = {each.host: None for each in self._hosts if each.is_up}
        if peer == self._membership.rights.own or self._membership.topology.is_reachable(peer):
            asked[peer] = None
        with trio.move_on_after(_SEARCH_S):
            async with trio.open_nursery() as nursery:
                for host in asked:
                    nursery.start_soon(self._ask, host)
        return MemberHoldings((*self._shards(peer), *self._captures(peer), *self._queues(peer)), peer in self._answered)

    async def _ask(self, host: PeerId) -> None:
        turns, infos = trio.Semaphore(_ASKED_AT_ONCE), self._infos.setdefault(host, {})

        async def describe(name: str) -> None:
            async with turns:
                with suppress(Dep2pError):  # the queue is gone, or closed to this node
                    infos[name] = await self._at(host).info(name)

        announced, has_listed = [each.name for each in self._hosts if each.host == host], False
        async with trio.open_nursery() as nursery:
            for name in announced:
                nursery.start_soon(describe, name)
            with suppress(Dep2pError):  # a record names no shard, and only some dozens of queues
                for each in await self._at(host).listing():
                    if each.name not in announced:
                        nursery.start_soon(describe, each.name)
                has_listed = True
        if has_listed:
            self._answered.add(host)

    def _shards(self, peer: PeerId) -> list[MemberHolding]:
        placed = {
            shard.shard: shard_holding(self._realm, info.name, shard.partition)
            for host, infos in self._infos.items()
            for info in infos.values()
            for shard in info.shards
            if shard.node == peer and host != peer
        }
        for name, info in self._infos.get(peer, {}).items():
            if info.shard_of and info.controller not in ("", peer):  # its controller may be down
                placed.setdefault(name, shard_holding(self._realm, info.shard_of, None))
        return [placed[name] for name in sorted(placed)]

    def _captures(self, peer: PeerId) -> list[MemberHolding]:
        def names(host: PeerId) -> dict[tuple[str, bool], str]:
            infos = self._infos.get(host, {}).values()
            return {(each.options.capture, each.options.capture_last): each.name for each in infos}

        own, its = names(self._membership.rights.own), names(peer)
        return [
            capture_holding(self._realm, its.get((pattern, is_last), ""), pattern, is_last_only=is_last)
            for is_last, kind in CAPTURE_KINDS.items()
            for pattern, peers in sorted(self._membership.announced(kind).items())
            if set(peers) == {peer} and (pattern, is_last) not in own
        ]

    def _queues(self, peer: PeerId) -> list[MemberHolding]:
        infos = self._infos.get(peer, {})
        counts: dict[str, int | None] = {
            name: info.messages
            for name, info in infos.items()
            if (info.messages or info.shards) and not (info.options.capture or info.shard_of)
        }
        captures = any(self._membership.announces(peer, kind) for kind in CAPTURE_KINDS.values())
        copied = {each.name for each in self._hosts if captures and each.host != peer}
        counts |= {each.name: None for each in self._hosts if each.host == peer and each.name not in {*infos, *copied}}
        return [queue_holding(self._realm, name, peer, counts[name]) for name in sorted(counts)]
