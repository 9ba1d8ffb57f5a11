"""A node's place in one realm: its hubs, the members attached to it, and the connections that it needs."""

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.base.flag import Flag
from dep2p.errors import PeerNotFoundError
from dep2p.host.connection_interest import ConnectionInterest
from dep2p.host.interface import RELAY_INTEREST, Connection, Host, with_round_trips
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.unreached_members import UnreachedMembers
from dep2p.protocols.realm.hub_messages import CHAIN_HOPS_MAX, MemberQuery
from dep2p.protocols.realm.lookups import HUBS_QUERY
from dep2p.protocols.realm.marks import HUB_MARK, LEAF_MARK
from dep2p.protocols.realm.member_record import LIFE_MS
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.protocols.realm.table_events import (
    CallRequested,
    MemberChanged,
    NeighbourChanged,
    ProbePeer,
    QueryAnswered,
    QueryAsked,
    TableEvent,
)
from dep2p.types import PeerId, RealmId

LOOKUP_TIMEOUT_S: Final = 10.0
CALL_TIMEOUT_S: Final = 5.0
"""How long a member that cannot be dialed has to dial back."""
CONNECT_ROUND_TRIPS: Final = 14
"""About what it takes to connect to a member through a relay, and to verify it."""
PAGE_ROUND_TRIPS: Final = 60
"""The time to connect, and to move a page of some hundred kilobytes. A link with a long round trip is usually thin."""
_ADDRESS_POLL_S: Final = 0.25
_SPARES_INTERVAL_S: Final = 3_600.0
SEED_TURN_S: Final = 5.0
_DIALING_S: Final = 15.0
_SILENT_S: Final = 7.0
"""A starting leaf is offline if no dial has had an answer by then. That takes two round trips."""
_FIRST_DIAL_S: Final = 0.05
_STARTING_MAX_S: Final = 120.0
_MISSED_S: Final = 60.0
_MISSED_MAX: Final = 1_024
_SEED_TTL_S: Final = 365 * 86_400.0
_TOO_FAR: Final = (
    f"can be reached only through a chain of {CHAIN_HOPS_MAX} hubs, and nothing crosses a longer one. "
    "Let all hubs connect to one common hub"
)


@dataclass(slots=True)
class _Lookup:
    done: trio.Event = field(default_factory=trio.Event)
    peers: tuple[PeerId, ...] | None = None
    waiting: int = 0


class Topology:
    """Which members this node stays connected to, and how it finds the others."""

    def __init__(
        self,
        realm_id: RealmId,
        host: Host,
        table: MemberTable,
        handshakes: Handshakes,
        feed: Callable[[TableEvent], None],
    ) -> None:
        self.is_leaf: bool = table.overlay.is_leaf
        self.unreached: UnreachedMembers = UnreachedMembers(table)
        self.introducers: dict[PeerId, None] = {}
        """Peers whose addresses came with the realm or an invite to it."""
        self.bootstrap: Collection[PeerId] = ()
        """The peers that the node dials for all of its realms."""
        self.has_only_leaves: bool = False
        """Whether this leaf knows other leaves, and of no member that could be a hub."""
        self.leaf_towards: Callable[[PeerId], PeerId | None] = lambda _peer: None
        """Among only leaves: returns the neighbour that leads to a subscriber. Pub/sub sets it."""
        self._interest = f"{realm_id}/hubs"
        self._host = host
        self._table = table
        self._overlay = table.overlay
        self._handshakes = handshakes
        self._feed = feed
        self._held = ConnectionInterest()
        self._subscribers: dict[Callable[[PeerId], None], None] = {}
        self._seeds: dict[PeerId, None] = {}
        self._last_hubs: tuple[PeerId, ...] = ()
        self._kept: dict[PeerId, None] = {}
        self._lookups: dict[MemberQuery, _Lookup] = {}
        self._one_verified = Flag(trio.Event)
        self._has_ended = False
        self._spares_at = 0.0
        self._created_at = math.inf
        self._started_at = math.inf
        self._missed: FIFOCache[PeerId, float] = FIFOCache(_MISSED_MAX)
        """When the last dial of each member failed."""

    @property
    def is_hub(self) -> bool:
        """Whether any member has chosen this node as its hub, or it is the bridge between two parts of the realm."""
        return bool(self._overlay.attached or self._overlay.bridged)

    def is_leaf_peer(self, peer: PeerId) -> bool:
        """Whether a member is a leaf."""
        verified = self._handshakes.verified
        return self._overlay.has_mark(peer, LEAF_MARK) or any(
            LEAF_MARK in verified[each.id].features for each in self._handshakes.connections(peer)
        )

    def kind_of(self, peer: PeerId) -> str:
        """Return ``hub``, ``leaf`` or ``full`` for a member or this node. A hub that serves only other sites is not
        known as one."""
        overlay, is_own = self._overlay, peer == self._host.peer_id
        if self.is_leaf if is_own else self.is_leaf_peer(peer):
            return "leaf"
        core = overlay.queries.answer(HUBS_QUERY) or () if self.is_leaf else overlay.choice.core
        return "hub" if peer in core or peer in overlay.hubs or (is_own and self.is_hub) else "full"

    def hubs(self) -> tuple[PeerId, ...]:
        """Return the connected hubs that this node is attached to, the best first. A replaced one stays for 3 s."""
        return tuple(self._overlay.hubs)

    def dialable(self) -> Iterator[PeerId]:
        """Yield the full members that others can dial, also this node and absent ones, in their order as hubs."""
        return chain(self._unranked(), self._overlay.choice.dialable())

    def running_dialable(self) -> list[PeerId]:
        """Return those of `dialable` that are up. The members that have ended cost it no time."""
        return [*self._unranked(), *self._overlay.choice.running_dialable()]

    def is_dialable(self, peer: PeerId) -> bool:
        """Whether a member is among `dialable`."""
        return self._overlay.choice.is_dialable(peer) or peer in self._unranked()

    def _unranked(self) -> list[PeerId]:
        """A node that has just joined has connections, and no records yet."""
        if self._overlay.hubs or self.is_hub:
            return []
        verified = self._handshakes.verified
        offers = {each.peer: verified[each.id].features for each in self._host.connections() if each.id in verified}
        full = [peer for peer, features in offers.items() if LEAF_MARK not in features]
        return [peer for peer in full if not self._overlay.choice.is_ranked(peer)]

    def full_members(self) -> Collection[PeerId]:
        """Return a live view of the other members that are no leaves."""
        return self._overlay.full

    def direct_addrs(self, peer: PeerId) -> list[str]:
        """Return the addresses of a member that need no relay."""
        return [each for each in self._table.dialable_addrs(peer) if "/p2p-circuit" not in each]

    def is_attached(self, peer: PeerId) -> bool:
        """Whether a member has chosen this node as its hub."""
        return peer in self._overlay.attached

    def subscribe(self, on_change: Callable[[PeerId], None]) -> Callable[[], None]:
        """Call ``on_change`` when a peer enters or leaves `hubs`, or its `is_attached` changes. Returns a function
        that ends it."""
        self._subscribers[on_change] = None
        return lambda: self._subscribers.pop(on_change, None)

    def hold(self, peer: PeerId, by: str) -> None:
        """Keep the connection to a member open while it is idle, until `release`. This does not dial."""
        self._held.add(peer, by)

    def release(self, peer: PeerId, by: str) -> None:
        """Undo `hold`."""
        self._held.remove(peer, by)

    def watch(self, query: MemberQuery) -> None:
        """Keep the records that match a query up to date from now on. A full member has them all anyway."""
        if self.is_leaf:
            self._feed(QueryAsked(query, is_lasting=True))

    async def ask_hub(self, query: MemberQuery) -> tuple[PeerId, ...] | None:
        """For a leaf: return the members that match a query, or None if no hub answers in time."""
        if self.has_only_leaves:
            return None
        self._feed(QueryAsked(query))
        if (known := self._overlay.queries.answer(query)) is not None:
            return tuple(known)
        lookup = self._lookups.setdefault(query, _Lookup())
        lookup.waiting += 1
        try:
            with trio.move_on_after(self.timeout_s(LOOKUP_TIMEOUT_S, 2)):
                await lookup.done.wait()
        finally:
            lookup.waiting -= 1
            if not lookup.waiting and not lookup.done.is_set():
                del self._lookups[query]
        return lookup.peers

    # Who is up. Every part of a node asks here.

    def is_reachable(self, peer: PeerId) -> bool:
        """Whether a member is connected, or reported as up. Unlike `is_up`, this has no grace period."""
        is_connected = peer == self._host.peer_id or self._handshakes.connection(peer) is not None
        is_behind_leaves = self.has_only_leaves and self.leaf_towards(peer) is not None
        return is_connected or is_behind_leaves or self._overlay.counts_as_up(peer)

    def is_up(self, peer: PeerId) -> bool:
        """Whether another member has the state ``up``: it is reachable, or was so moments ago."""
        member = self._table.member(peer)
        return member is not None and member.state == "up"

    def members_up(self) -> list[PeerId]:
        """Return the members for which `is_up` holds."""
        return self._table.peers_up()

    def may_answer(self, peer: PeerId) -> bool:
        """Whether a member is reachable, or this leaf has yet to ask its hub."""
        return self.is_reachable(peer) or (self.is_leaf and bool(self._overlay.hubs) and not self._table.member(peer))

    def is_expected_back(self, peer: PeerId) -> bool:
        """Whether a member keeps its identity over restarts, and has neither left nor been forgotten."""
        entry = self._table.book.get(peer)
        return entry is not None and entry.is_lasting

    def has_heard_of(self, peer: PeerId) -> bool:
        """Whether a record of this member has come, also if it has gone since."""
        entry = self._table.book.get(peer)
        return entry is not None and entry.seq > 0

    def has_ended(self, peer: PeerId) -> bool:
        """Whether a member is known not to come back: it is transient, has left, or was forgotten."""
        entry = self._table.book.get(peer)
        return entry is not None and entry.has_ended

    def is_forgotten(self, peer: PeerId) -> bool:
        """Whether this node has given up a member that has a lasting identity. Other members may still expect it."""
        entry = self._table.book.get(peer)
        return entry is not None and entry.has_ended and entry.life_s > 0 and bool(entry.envelope)

    def has_left(self, peer: PeerId) -> bool:
        """Whether a member's live record says that it has left the realm."""
        return self._table.has_left(peer)

    def note_readers(self, has_readers: Callable[[PeerId], bool]) -> None:
        """Set which members have declared readers, so that a full table does not hide what becomes of them."""
        self._table.note_readers(has_readers)

    def has_intermittent_leaf(self) -> bool:
        """Whether a leaf that comes and goes has a live record."""
        sleepers = (each.peer for each in self._table.book if each.is_intermittent)
        return any(map(self.is_leaf_peer, sleepers))

    def has_met_members(self) -> bool:
        """Whether this node has ever been connected to a member that it remembers."""
        return any(each.is_met for each in self._table.book)

    def expects_informant(self) -> bool:
        """Whether some member may know of readers that this node does not. Its own leaves do not."""
        if self.is_leaf or self._table.book.expects_full_member:
            return True
        named = (*self._seeds, *self.introducers, *self.bootstrap)
        return any(peer != self._host.peer_id and not self.has_heard_of(peer) for peer in named)

    # For Membership

    def perform(self, effect: NeighbourChanged | QueryAnswered) -> None:
        """Tell the subscribers of a neighbour's change, or wake those that wait in `ask_hub`."""
        if isinstance(effect, NeighbourChanged):
            if effect.peer in self._overlay.hubs or effect.peer in self._last_hubs:
                self.keep_hubs()
            for on_change in list(self._subscribers):
                on_change(effect.peer)
        elif lookup := self._lookups.pop(effect.query, None):
            lookup.peers = effect.peers
            lookup.done.set()

    def verified(self, peer: PeerId) -> None:
        """Note a verified connection, and wake those that wait in `call_back`."""
        self.unreached.forget(peer)
        self._one_verified.pulse()

    def review_leaves(self) -> None:
        """Set `has_only_leaves` on a leaf of a realm without a ledger, once its neighbours' records are there."""
        connected = [each.connection.peer for each in self._handshakes.verified.values()]
        if not connected or not all(member and member.seq for member in map(self._table.member, connected)):
            return
        book = {each.peer: each.is_leaf for each in self._table.book}
        known = {*book, *connected, *self._seeds, *self.introducers, *self.bootstrap} - {self._host.peer_id}
        if self.has_only_leaves != all(book.get(each) or self.is_leaf_peer(each) for each in known):
            self.has_only_leaves = not self.has_only_leaves
            for on_change in list(self._subscribers):
                on_change(connected[0])

    async def call_back(self, peer: PeerId, tried: Sequence[str]) -> Connection | None:
        """Ask a member that could not be dialed at ``tried`` to dial this node; return the connection if it does.

        A member is up before it has a reservation at a relay, so this also dials an address that arrives meanwhile.
        """
        self._missed[peer] = trio.current_time()
        may_be_called = bool(self._host.listen_addrs())
        if self._overlay.counts_as_up(peer) and (may_be_called or not tried):
            if may_be_called:
                self._feed(CallRequested(peer))
            with trio.move_on_after(self.timeout_s(CALL_TIMEOUT_S, CONNECT_ROUND_TRIPS)):
                while self._handshakes.connection(peer) is None:
                    if fresh := [each for each in self._table.dialable_addrs(peer) if each not in tried]:
                        tried = [*tried, *fresh]
                        with contextlib.suppress(PeerNotFoundError):
                            return await self._host.dial(peer, fresh)
                    else:
                        with trio.move_on_after(_ADDRESS_POLL_S):
                            await self._one_verified.wait()
        return self._handshakes.connection(peer)

    def member_changed(self, change: MemberChanged) -> list[ProbePeer]:
        """Return the dial of a member that is back and was missed just now: messages for it wait for a connection."""
        peer = change.peer
        if change.kind in ("left", "removed"):
            self.drop(peer)
        elif change.kind == "down":
            self.unreached.forget(peer)
        elif change.kind == "up" and self._missed.pop(peer, -math.inf) + _MISSED_S > trio.current_time():
            return [] if self._handshakes.connection(peer) else [ProbePeer(peer, self._table.dialable_addrs(peer))]
        return []

    def start(self) -> None:
        """Note that the membership begins to run."""
        self._created_at = trio.current_time()

    def add_seed(self, peer: PeerId, addrs: Sequence[str]) -> None:
        """Add a peer of an invite or realm file. It is kept connected unless the hubs lead to it."""
        self._host.add_addrs(peer, addrs, ttl_s=_SEED_TTL_S)
        if len(self._seeds) == 1 and peer not in self._seeds and not self._overlay.full:
            # A new leaf may dial another hub, and programs wait until it lists its inviter.
            self.watch(MemberQuery("peer", next(iter(self._seeds))))
        self._seeds[peer] = None
        self.keep_hubs()

    def drop(self, peer: PeerId) -> None:
        """Stop dialing a peer that has left, or was removed or forgotten."""
        self._seeds.pop(peer, None)
        self._last_hubs = tuple(each for each in self._last_hubs if each != peer)
        self.keep_hubs()

    def keep_hubs(self) -> None:
        """Tell the host which peers to redial: the hubs, or without any the last ones and the seeds."""
        overlay, host, hubs = self._overlay, self._host, self.hubs()
        before, self._last_hubs = self._last_hubs, hubs or self._last_hubs
        seeds = [peer for peer in self._seeds_in_turn() if not hubs or not (self.is_leaf or overlay.is_reported(peer))]
        known = [peer for peer in self._last_hubs if peer in overlay.choice]
        kept, self._kept = self._kept, dict.fromkeys(() if self._has_ended else (*known, *seeds))
        for peer in kept:
            if peer not in self._kept:
                host.forget(peer, self._interest)
        for peer in self._kept:
            if peer not in kept or (peer in hubs and peer not in before):
                host.add_addrs(peer, self._table.dialable_addrs(peer), ttl_s=LIFE_MS / 1000)
                host.keep_connected(peer, self._interest)
        for peer in filter(self._prefers_hub_to, (*kept, *overlay.queries.named)):
            host.forget(peer, RELAY_INTEREST)

    def _seeds_in_turn(self) -> list[PeerId]:
        """A starting leaf adds one seed at a time, its favourite first, so that a fleet does not enrol at every hub."""
        if not self.is_leaf or self._last_hubs:
            return list(self._seeds)
        now = trio.current_time()
        self._started_at = min(self._started_at, now)
        choice = self._overlay.choice
        # A leaf that knows members from its last run has dialed the best of them already.
        turns = int((now - self._started_at) / SEED_TURN_S) + (not self._overlay.full)
        count = max(len(choice.tried_seeds), 0 if self._is_attaching else turns)
        choice.tried_seeds = sorted(self._seeds, key=choice.lot)[:count]
        return list(choice.tried_seeds)

    @property
    def _is_attaching(self) -> bool:
        """Whether this starting leaf has reached a peer, and their handshakes are not overdue."""
        now, connections = trio.current_time(), self._host.connections() if self.awaits_first_hub else ()
        return any(now - each.opened_at_s < with_round_trips(0, CONNECT_ROUND_TRIPS, each) for each in connections)

    async def is_dial_needless(self) -> bool:
        """Wait while a starting leaf attaches to a hub, and return whether it has: a second dial would be wasted."""
        was_attaching = self._is_attaching
        while self._is_attaching:  # noqa: ASYNC110  (once in a life)
            await trio.sleep(_ADDRESS_POLL_S)
        return was_attaching and bool(self._overlay.hubs)

    @property
    def awaits_first_hub(self) -> bool:
        """Whether `keep_hubs` is due every `SEED_TURN_S`."""
        return self.is_leaf and not self._last_hubs

    def probes_of_successors(self) -> list[ProbePeer]:
        """For a node without a hub: return dials of the nodes that now answer at the addresses of known members.

        The address proves nothing. Such a node is admitted like any other, by the realm's secret and its certificate.
        """
        if self._overlay.hubs or self._overlay.attached:
            return []
        dialed = (*self._table.book.last_dialed, *self._overlay.choice.considered())
        known = dict.fromkeys((*self.introducers, *self.bootstrap, *dialed))
        found = filter(None, map(self._host.take_successor, known))
        return [ProbePeer(peer, (addr,)) for peer, addr in found if not self._host.connections(peer)]

    def timeout_s(self, usual_s: float, round_trips: int, peer: PeerId | None = None) -> float:
        """Return a timeout plus that many round trips to a connected member, or else to this node's best hub."""
        connections = filter(None, map(self._handshakes.connection, filter(None, (peer, *self._overlay.hubs))))
        return with_round_trips(usual_s, round_trips, next(connections, None))

    def expects_hub(self) -> bool:
        """Whether this leaf has just started, and its dials or handshakes may still succeed."""
        return self.is_leaf and self.expects_member()

    def expects_member(self) -> bool:
        """Whether this node has just started, and its dials of full members, or its handshakes, may still succeed."""
        running_s, host = trio.current_time() - self._created_at, self._host
        if running_s > _STARTING_MAX_S:
            return False
        if others := [each for each in host.connections() if not self.is_leaf_peer(each.peer)]:
            return trio.current_time() - others[0].opened_at_s < with_round_trips(_DIALING_S, 12, others[0])
        if host.connections() or not (self.introducers or self._overlay.full or self.bootstrap):
            return False
        if dials := host.dials_in_progress():
            return any(dials) or running_s < _SILENT_S
        awaits_hub = self.is_leaf and self.awaits_first_hub
        if running_s > _FIRST_DIAL_S and awaits_hub and not self._seeds.keys() <= self._kept.keys():
            self._started_at -= SEED_TURN_S * len(self._seeds)  # somebody waits, and the favourite has refused
            self.keep_hubs()
        untried = (
            peer for peer in (*self._kept, *self.bootstrap) if host.is_kept(peer) and not host.dial_failure(peer)
        )
        return running_s <= _FIRST_DIAL_S or (running_s < _SILENT_S and any(untried))

    def probes_of_spares(self) -> list[ProbePeer]:
        """For a leaf whose hub may be withholding the ledger: return dials of the other hubs, once an hour."""
        now = trio.current_time()
        if now < self._spares_at:
            return []
        self._spares_at = now + _SPARES_INTERVAL_S
        spares = dict.fromkeys((*self._seeds, *(self._overlay.queries.answer(HUBS_QUERY) or ())))
        return [ProbePeer(peer, self._table.dialable_addrs(peer)) for peer in spares if peer not in self._overlay.hubs]

    def problems(self) -> list[str]:
        """Return a sentence if members are too far away for topics."""
        far = [] if self.is_leaf else self._overlay.at_horizon()
        return [f"{far[0]}{f' and {len(far) - 1} more' * (len(far) > 1)} {_TOO_FAR}"] if far else []

    def end(self) -> None:
        """Redial nobody any more."""
        self._has_ended = True
        self.keep_hubs()

    def needs(self, connection: Connection) -> bool:
        """Whether this realm needs a connection although it is idle."""
        entry, overlay, peer = self._handshakes.verified.get(connection.id), self._overlay, connection.peer
        if entry is None:
            return False
        if peer in self._held or peer in overlay.hubs or peer in overlay.attached:
            return True
        if not self._prefers_hub_to(peer) and peer in (each.relay for each in self._host.network_state().reservations):
            return True
        if self.is_leaf or self.is_leaf_peer(peer):
            return self.is_leaf and not overlay.hubs
        # A member that no hub reports may be the only way to a part of the realm.
        is_bridge = not overlay.is_reported(peer)
        return is_bridge or (overlay.is_small and connection.circuit is None)

    def _prefers_hub_to(self, relay: PeerId) -> bool:
        """Whether this node is a leaf whose hub is as good a relay as that member."""
        has_mark = self._overlay.has_mark
        is_local = self._overlay.has_record(relay) and not has_mark(relay, HUB_MARK)
        return self.is_leaf and any(is_local or has_mark(hub, HUB_MARK) for hub in self._overlay.hubs)
