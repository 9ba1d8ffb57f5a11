"""Which members a node uses as its hubs, and when it dials them (docs/spec/realm.md §6.2). Pure.

Full members share one ranking, so they meet at the same few hubs. A leaf mixes its own id into the ranking, so leaves
spread over equal hubs. A node always uses the best members that it is connected to, and dials better ones meanwhile.

A realm can remember thousands of members that have ended. So a choice *considers* only the members that are up, and a
few of the others. The address book dials the rest of those that are expected back.
"""

import bisect
import hashlib
import math
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from cachetools import FIFOCache

from dep2p.protocols.addresses.dialable import AddressScope, widest_scope
from dep2p.protocols.realm.marks import CROWDED_MARK, HUB_MARK, INTERMITTENT_MARK
from dep2p.protocols.realm.member_record import TRANSIENT_FEATURE, MemberRecord
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId, Rng

HUBS_PER_MEMBER: Final = 2
RELAYING_HUBS_MAX: Final = 8
"""The most relays that stay connected to each other and share the leaves."""
DIAL_ROUND_S: Final = 3.0
"""How long a dial may take before the next candidate is tried as well."""
SETTLING_S: Final = 10.0
"""For this long after it got a hub, a leaf moves to a better one at once."""
REBALANCE_S: Final = 600.0
"""Later, leaves spread their moves over this time."""
DOWN_CONSIDERED: Final = 32
"""Of the members that are down, a choice considers this many with the best rank, and this many that were up last."""
_HEARSAY_S: Final = 30.0
_HEARSAY_BURST: Final = 8
"""The pace of dials to members that only a record names. They may be invented, with a third party's address."""
_ALONE: Final = Backoff(first_s=5.0, max_s=25.0)
_DOWN: Final = Backoff(first_s=5.0, max_s=60.0)
"""For a better hub that is down, which may be on the other side of a partition."""
_OUT_OF_REACH: Final = Backoff(first_s=10.0, max_s=3_600.0)
"""For a hub that others reach and this node does not."""


class DialReach(IntEnum):
    """How well a member can be dialed, by its record; the best first."""

    RELAY = 0
    PUBLIC = 1
    LOCAL = 2
    INDIRECT = 3


def reach_of(record: MemberRecord, addrs: Sequence[str]) -> DialReach:
    """Classify a member by its record and those of its addresses that this node may dial."""
    if not addrs:
        return DialReach.INDIRECT
    if HUB_MARK in record.features:
        return DialReach.RELAY
    if any("/p2p-circuit" in addr for addr in record.addrs):
        return DialReach.INDIRECT
    return DialReach.PUBLIC if widest_scope(record.addrs) is AddressScope.PUBLIC else DialReach.LOCAL


@dataclass(slots=True)
class _HubCandidate:
    peer: PeerId
    reach: DialReach
    carries: bool
    """Whether its rights let it carry every topic."""
    is_unsteady: bool
    lot: bytes
    has_addrs: bool
    is_crowded: bool
    dials: int = 0
    dial_at: float = 0.0

    @property
    def is_fit(self) -> bool:
        return self.reach is DialReach.RELAY or (self.carries and self.reach is not DialReach.INDIRECT)


class HubChoice:
    """The full members that offer the feature `hubs`, this node included, as candidates."""

    def __init__(self, own: PeerId, rng: Rng, *, is_leaf: bool) -> None:
        self.core: list[PeerId] = []
        """The realm's hubs, which this node names to its leaves."""
        self.due_at: float = math.inf
        """When `dials` has more to do."""
        self.tried_seeds: Sequence[PeerId] = ()
        """The seeds that a starting leaf has dialed."""
        self.spares: Container[PeerId] = ()
        """The members that a leaf dials only when it has no hub."""
        self._traded_lots: dict[PeerId, bytes] = {}
        self._own = own
        self._rng = rng
        self._is_leaf = is_leaf
        self._candidates: dict[PeerId, _HubCandidate] = {}
        self._order: list[_HubCandidate] = []
        """All candidates as of the last `choose`, the best first. ``_ranked`` has the same by peer."""
        self._ranked: dict[PeerId, _HubCandidate] = {}
        self._changed: dict[PeerId, None] = {}
        self.running: dict[PeerId, None] = {}
        """The candidates that are up."""
        self._last_running = FIFOCache[PeerId, None](DOWN_CONSIDERED)
        self._considered: list[_HubCandidate] = []
        self._chosen: list[PeerId] = []
        self._round_at = 0.0
        self._hearsay_at = -math.inf
        self._last_dialed: list[PeerId] = []
        self._settled_at = 0.0

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._candidates

    @property
    def has_carrier(self) -> bool:
        """Whether a member can be dialed directly and may carry every topic."""
        return any(each.is_fit and each.carries for each in self._candidates.values())

    def dialable(self) -> Iterator[PeerId]:
        """Yield the candidates that can be dialed directly, the best first."""
        return (each.peer for each in self._order if each.reach is not DialReach.INDIRECT)

    def running_dialable(self) -> list[PeerId]:
        """Return those of `dialable` that are up."""
        running = sorted((self._ranked[peer] for peer in self.running if self.is_dialable(peer)), key=self._rank)
        return [each.peer for each in running]

    def is_dialable(self, peer: PeerId) -> bool:
        """Whether a peer is among `dialable`."""
        return peer in self._ranked and self._ranked[peer].reach is not DialReach.INDIRECT

    def considered(self) -> list[PeerId]:
        """Return the candidates that the last `choose` has considered."""
        return [each.peer for each in self._considered]

    def is_ranked(self, peer: PeerId) -> bool:
        """Whether the last `choose` knew of a candidate."""
        return peer in self._ranked

    def lot(self, peer: PeerId) -> bytes:
        """Return the hash that orders equally good candidates."""
        text = f"{self._own if self._is_leaf else ''}|{peer}"
        return self._traded_lots.get(peer) or hashlib.sha256(text.encode()).digest()

    def offer(self, record: MemberRecord, addrs: Sequence[str], *, carries: bool) -> None:
        """Take a candidate's new record."""
        lot = self.lot(record.peer)
        is_unsteady = INTERMITTENT_MARK in record.features or TRANSIENT_FEATURE in record.features
        reach = reach_of(record, addrs)
        self._candidates[record.peer] = _HubCandidate(
            record.peer, reach, carries, is_unsteady, lot, bool(addrs), CROWDED_MARK in record.features
        )
        self._changed[record.peer] = None

    def note_presence(self, peer: PeerId, *, is_up: bool) -> None:
        """Note whether a member is up, after each change of that or of its record."""
        if is_up and peer in self._candidates:
            self.running[peer] = None
            self._last_running.pop(peer, None)
        elif peer in self.running:
            del self.running[peer]
            self._last_running[peer] = None

    def discard(self, peer: PeerId) -> None:
        """Drop a candidate."""
        if self._candidates.pop(peer, None) is not None:
            self.running.pop(peer, None)
            self._changed[peer] = None

    def follow_rights(self, carries: Callable[[PeerId], bool]) -> None:
        """Read the candidates' rights again."""
        for each in self._candidates.values():
            each.carries = carries(each.peer)
        self._order.sort(key=self._rank)

    def reset_backoff(self) -> None:
        """Allow a dial of every candidate now."""
        for each in self._considered:
            each.dials, each.dial_at = 0, 0.0

    def choose(
        self, linked: Container[PeerId], is_up: Callable[[PeerId], bool], now: float, *, serves: bool
    ) -> list[PeerId]:
        """Return the hubs to use among the linked members. ``serves``: members are attached to this node."""
        self._update_order()
        considered = self._considered = self._worth_considering()
        running = [each for each in considered if each.is_fit and (each.peer == self._own or is_up(each.peer))]
        relays = [each for each in considered if each.reach is DialReach.RELAY]
        relays.sort(key=lambda each: not (each.peer == self._own or is_up(each.peer)))
        self.core = list(dict.fromkeys(each.peer for each in (*_best(running), *relays[:RELAYING_HUBS_MAX])))
        chosen = self._pick([each for each in considered if each.peer in linked], serves=serves)
        if self._chosen and not chosen:
            self.reset_backoff()
        elif not self._chosen:
            self._settled_at = now + SETTLING_S
        self._chosen = chosen
        for peer in chosen:
            self._candidates[peer].dials, self._candidates[peer].dial_at = 0, 0.0
        return chosen

    def _update_order(self) -> None:
        changed, self._changed = self._changed, {}
        for peer in changed:
            if (old := self._ranked.pop(peer, None)) is not None:
                del self._order[bisect.bisect_left(self._order, self._rank(old), key=self._rank)]
            if (new := self._candidates.get(peer)) is not None:
                self._ranked[peer] = new
                bisect.insort(self._order, new, key=self._rank)

    def _worth_considering(self) -> list[_HubCandidate]:
        best = (each.peer for each in self._order[: len(self.running) + DOWN_CONSIDERED])
        peers = dict.fromkeys((*best, *self.running, *self._last_running))
        return sorted((self._candidates[peer] for peer in peers if peer in self._candidates), key=self._rank)

    def hubs_named(self, is_up: Callable[[PeerId], bool]) -> None:
        """Keep a leaf's first hub if its favourite runs and was only too busy: a move would add to that load."""
        running, self.tried_seeds = [peer for peer in self.tried_seeds if is_up(peer)], ()
        if running and self._chosen:
            hub = self._chosen[0]
            favourite = min(hub, *running, key=self.lot)
            self._traded_lots = {hub: self.lot(favourite), favourite: self.lot(hub)}
            for each in (*self._candidates.values(), *self._order):  # a replaced one is still found there by its rank
                each.lot = self.lot(each.peer)
            self._order.sort(key=self._rank)

    def dials(
        self,
        linked: Container[PeerId],
        is_up: Callable[[PeerId], bool],
        is_real: Callable[[PeerId], bool],
        now: float,
        *,
        serves: bool,
        serves_full: bool,
    ) -> list[PeerId]:
        """After `choose`: return the members to dial now, because they would be better hubs.

        ``serves_full``: a full member is attached. Leaves lead to nobody, so with only them the search goes on.
        """
        is_alone = not self._chosen and not serves

        def is_worth(each: _HubCandidate) -> bool:
            if each.peer == self._own or not each.has_addrs:
                return False
            return is_alone or (is_up(each.peer) and each.peer not in self.spares) or not self._is_leaf

        def is_hearsay(peer: PeerId) -> bool:
            return not (is_alone or is_up(peer) or is_real(peer))

        def dial_at(each: _HubCandidate) -> float:
            return max(each.dial_at, self._hearsay_at) if is_hearsay(each.peer) else each.dial_at

        usable = [each for each in self._considered if each.peer in linked or is_worth(each)]
        self.due_at = math.inf
        if all(peer in linked for peer in self._pick(usable, serves=serves_full)):
            return []
        if now < self._round_at and not all(peer in linked for peer in self._last_dialed):
            self.due_at = self._round_at
            return []
        if self._is_leaf and not is_alone and now > self._settled_at:
            for each in usable:
                each.dial_at = each.dial_at or now + REBALANCE_S * self._rng.random()
        ready = [each for each in usable if each.peer in linked or dial_at(each) <= now]
        # Dead members at the top of the ranking must not use up every round.
        fewest = min((each.dials for each in ready if each.peer not in linked), default=0)
        fresh = [each for each in ready if each.peer in linked or each.dials == fewest]
        running = [each for each in ready if is_up(each.peer)]
        picks = (self._pick(each, serves=serves_full) for each in (running, fresh, ready))
        wanted = ([peer for peer in pick if peer not in linked] for pick in picks)
        self._last_dialed = next(filter(None, wanted), list[PeerId]())
        for peer in self._last_dialed:
            each = self._candidates[peer]
            each.dials += 1
            if is_hearsay(peer):
                self._hearsay_at = max(self._hearsay_at, now - _HEARSAY_BURST * _HEARSAY_S) + _HEARSAY_S
            backoff = _ALONE if is_alone else _OUT_OF_REACH if is_up(peer) else _DOWN
            each.dial_at = now + backoff.jittered(each.dials, self._rng)
            self.due_at = self._round_at = now + DIAL_ROUND_S
        self.due_at = min([self.due_at, *(at for at in map(dial_at, usable) if at > now)])
        return self._last_dialed

    def _rank(self, each: _HubCandidate) -> tuple[bool, bool, DialReach, bool, bool, bytes]:
        is_deaf = not each.carries
        return (
            not each.is_fit,
            is_deaf if self._is_leaf else each.is_crowded,
            each.reach,
            is_deaf,
            each.is_unsteady,
            each.lot,
        )

    def _pick(self, order: Sequence[_HubCandidate], *, serves: bool) -> list[PeerId]:
        if self._is_leaf:
            return [each.peer for each in order[:1]]
        fit = [each for each in order if each.is_fit]
        if self._own in self.core:
            own_rank = self._rank(self._candidates[self._own])
            better = [each.peer for each in _best(fit) if self._rank(each) < own_rank]
            others = [each.peer for each in fit if each.peer in self.core or each.peer in better]
            if others or (serves and len(self.core) == 1):
                return others
        return [each.peer for each in _best(fit or order)]


def _best(order: Sequence[_HubCandidate]) -> list[_HubCandidate]:
    """Return the first candidates, and one more if it takes that to carry every topic."""
    best = list(order[:HUBS_PER_MEMBER])
    return best if any(each.carries for each in best) else best + [each for each in order if each.carries][:1]
