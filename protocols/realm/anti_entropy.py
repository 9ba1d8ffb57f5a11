"""How members bring each other's records up to date (docs/spec/realm.md §5): links, gossip, and anti-entropy. Pure.

A link is the members stream of one verified connection, by the connection's number. New records are gossiped to a few
neighbours; whatever gossip missed is found by comparing sums (SUMMARY), then lists (DIGEST), and pulled (WANT).

A list is a claim that nothing proves before the record has come. So a claim keeps other neighbours from being asked for
two seconds, no longer: those that claim the same record meanwhile wait in line.

A neighbour without the feature `extensions` would refuse a record that has some, and end the link after a few. It is
neither sent such a record nor told of it.

Expired records are not part of the sum. Neighbours with the feature `lapsed` compare them once, when a link opens.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final

from msgspec import Struct

from dep2p.base.token_bucket import TokenBucket
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.realm.address_book import AddressBook
from dep2p.protocols.realm.member_record import SEQ_MAX, envelope_under
from dep2p.protocols.realm.messages import (
    ENTRIES_PER_MESSAGE_MAX,
    Digest,
    Want,
    encode_digest,
    encode_records,
    encode_summary,
    encode_want,
)
from dep2p.protocols.realm.record_store import RecordStore
from dep2p.types import PeerId, Rng

FANOUT: Final = 8
"""Neighbours that a foreign record is forwarded to; own records go to all."""
PASSED_ON_PER_S: Final = 32.0
"""The average rate at which one member's unsolicited records of others are forwarded. Neighbours learn the rest when
they compare, and then request each once; a forwarded record arrives from each of their neighbours.
"""
PASSED_ON_BURST: Final = 128
"""The burst size for such records, since many members may start or move at the same time."""
DIGEST_INTERVAL_S: Final = 5.0
"""The minimum interval between our lists to the peer of a link."""
DIGEST_ENTRIES_PER_S: Final = 50.0
"""A longer list makes that interval longer."""
WANT_TIMEOUT_S: Final = 10.0
"""Seconds until a neighbour may be asked for the same record again."""
NEXT_CLAIMANT_S: Final = 2.0
"""Seconds that a neighbour has to send a record that it claimed; then the next one in line is asked, too."""
CLAIMANTS_WAITING_MAX: Final = 4
"""The most neighbours queued for one record. Further ones are asked at once."""
CLAIMS_MAX: Final = 65_536
"""The most records that have such a queue. Further ones are requested from every neighbour that claims them."""
WANTED_PER_LINK_MAX: Final = 4_096
"""Records that one neighbour is asked for at a time. More requests could fill the stream while it writes its list."""
INVALID_PER_LINK_MAX: Final = 32
"""Bad records after which a link is closed."""
OWN_WANTS_MAX: Final = 2
"""A neighbour that asks more often for the same record of this node refuses it."""
SUMMARY_INTERVAL_S: Final = 60.0
SUMMARY_DELAY_S: Final = 1.0
"""Seconds after records were pulled until neighbours are asked to compare: time to gather more."""


class SendFrames(Struct, frozen=True):
    """Write these frames to a link's stream. Replies wait for the stream, gossip is dropped when it is full."""

    link: int
    frames: tuple[bytes, ...]
    is_reply: bool
    is_vital: bool = False
    """No later message makes up for these frames, so a full stream is ended and opened again."""


@dataclass(slots=True)
class _Claim:
    """A record that a neighbour was asked for."""

    next_at: float
    """When the next one in line is asked."""
    waiting: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """Links in line, and the sequence number that each claims."""


@dataclass(slots=True)
class _SyncLink:
    peer: PeerId
    scope: AddressScope
    takes_lapsed: bool
    """False on a link with a leaf."""
    next_digest_at: float = float("-inf")
    wanted: dict[PeerId, float] = field(default_factory=dict[PeerId, float])
    """The members whose records it was asked for, each with the end of that wait; the earliest first."""
    unasked: dict[PeerId, int] = field(default_factory=dict[PeerId, int])
    """The entries of its list that found no room in ``wanted``. They are asked for as the others arrive."""
    invalid: int = 0
    own_wanted: tuple[int, int] = (-1, 0)
    """The number of this node's record that the neighbour last asked for, and how often it did."""
    news: list[tuple[PeerId, bytes]] = field(default_factory=list[tuple[PeerId, bytes]])
    """Records of the present message to pass on, and whose they are; at most those of one message."""


def _end_waits(link: _SyncLink, now: float) -> None:
    for peer in list(takewhile(lambda peer: link.wanted[peer] <= now, link.wanted)):
        del link.wanted[peer]


class MemberSync:
    """The links of one realm's members and the messages on them."""

    def __init__(self, store: RecordStore, book: AddressBook, rng: Rng, counts: Counter[str]) -> None:
        self._book = book
        self._store = store
        self._rng = rng
        self._counts = counts
        self._links: dict[int, _SyncLink] = {}
        self._by_peer: dict[PeerId, list[int]] = {}
        self._gossiping: dict[int, None] = {}
        """The links between full members. A leaf takes no part in gossip or anti-entropy."""
        self._attached: dict[int, None] = {}
        self._claims: dict[PeerId, _Claim] = {}
        self._claims_due: deque[tuple[float, PeerId]] = deque()
        """`next_at` of the claims, in order; what does not match its claim any more is skipped."""
        self._summary_due: float | None = None
        self._pass_on: dict[PeerId, TokenBucket] = {}
        """Rates of records to pass on, by linked member."""

    def peer(self, link: int) -> PeerId | None:
        """Return the peer at the other end; None when the link is not open."""
        entry = self._links.get(link)
        return None if entry is None else entry.peer

    def scope(self, link: int) -> AddressScope:
        """How far the addresses reach that the link can speak of."""
        entry = self._links.get(link)
        return AddressScope.PUBLIC if entry is None else entry.scope

    def opened(
        self,
        link: int,
        peer: PeerId,
        now: float,
        *,
        scope: AddressScope = AddressScope.PUBLIC,
        absent: Sequence[tuple[PeerId, int]] = (),
        gossips: bool = True,
    ) -> list[SendFrames]:
        """Greet a link's peer with our own record, then compare. ``scope``: how far the connection's addresses
        reach. ``absent``: the numbers of absent members' records."""
        self.closed(link)
        self._links[link] = _SyncLink(peer, scope, takes_lapsed=gossips)
        self._by_peer.setdefault(peer, []).append(link)
        if self._summary_due is None:
            self._summary_due = now + self._jittered(SUMMARY_INTERVAL_S)
        frames = encode_records([own.envelope]) if (own := self._store.get(self._store.own)) else []
        if gossips:
            self._gossiping[link] = None
            frames += [encode_summary(self._store.summary()), *encode_digest(absent)]
        return [SendFrames(link, tuple(frames), is_reply=False)]

    def exclude(self, link: int) -> None:
        """End gossip and anti-entropy on a link."""
        self._gossiping.pop(link, None)
        self._attached.pop(link, None)

    def set_attached(self, link: int, *, is_attached: bool) -> None:
        """Set whether the link's peer relies on this node for all news."""
        self._attached.pop(link, None)
        if is_attached:
            self._attached[link] = None

    def closed(self, link: int) -> None:
        """Forget a link that ended."""
        entry = self._links.pop(link, None)
        if entry is None:
            return
        self.exclude(link)
        self._by_peer[entry.peer].remove(link)
        if not self._by_peer[entry.peer]:
            del self._by_peer[entry.peer]
            self._pass_on.pop(entry.peer, None)

    def invalid_record(self, link: int) -> bool:
        """Count a bad record; return True when the link is to be closed."""
        entry = self._links.get(link)
        if entry is None:
            return False
        entry.invalid += 1
        return entry.invalid >= INVALID_PER_LINK_MAX

    def keys_changed(self) -> list[SendFrames]:
        """Ask again for the peer's record on the links without anti-entropy that brought one with an unknown MAC."""
        links = [(link, each) for link, each in self._links.items() if each.invalid and link not in self._gossiping]
        for _, each in links:
            each.invalid = 0
        return [SendFrames(link, tuple(encode_want([each.peer])), is_reply=False) for link, each in links]

    def gossips(self, link: int) -> bool:
        """Whether anti-entropy repairs what is lost on a link."""
        return link in self._gossiping

    def was_wanted(self, link: int, peer: PeerId) -> bool:
        """Whether a record that came in on the link had been asked for there; forgets that it was."""
        entry = self._links.get(link)
        if entry is None or entry.wanted.pop(peer, None) is None:
            return False
        self._claims.pop(peer, None)
        return True

    def pulled(self, now: float) -> None:
        """Note that records that we had asked for were taken: neighbours are soon asked to compare."""
        due = now + SUMMARY_DELAY_S
        if self._summary_due is None or self._summary_due > due:
            self._summary_due = due

    def broadcast(self, envelopes: Sequence[bytes]) -> list[SendFrames]:
        """Send own records to every neighbour."""
        frames = tuple(encode_records(envelopes))
        return [SendFrames(link, frames, is_reply=False) for link in self._one_link_per_peer()]

    def tell_owner(self, owner: PeerId, envelope: bytes, *, only: int | None = None) -> list[SendFrames]:
        """Send a member a record of its own that it may not know, on one link or on all: it then overtakes it."""
        frames = tuple(encode_records([envelope]))
        links = self._by_peer.get(owner, ())
        return [SendFrames(link, frames, is_reply=False) for link in links if only in (None, link)]

    def _lapsed_for(self, link: _SyncLink, peers: Iterable[PeerId]) -> list[bytes]:
        """Encode the expired records of these peers, if the neighbour takes them."""
        entries = [self._book.get(peer) for peer in peers if peer not in self._store] if link.takes_lapsed else []
        envelopes = [envelope_under(entry.envelope, self._store.keys) for entry in entries if entry and entry.envelope]
        return encode_records(envelopes, are_lapsed=True)

    def is_news(self, link: int, owner: PeerId, envelope: bytes, now: float, *, is_certified: bool = False) -> None:
        """Keep a record that the link's peer sent unasked until `pass_on`, within the peer's rate.

        Above it, neighbours are soon asked to compare: they learn the record then. A member that the ledger lists
        cannot be invented, so its records do not count.
        """
        entry = self._links.get(link)
        if entry is None:
            return
        if owner != entry.peer and not is_certified:
            bucket = self._pass_on.get(entry.peer)
            if bucket is None:
                bucket = self._pass_on[entry.peer] = TokenBucket(PASSED_ON_PER_S, PASSED_ON_BURST)
            if bucket.take(now):
                self._counts["record_not_passed_on_rate"] += 1
                self.pulled(now)
                return
        entry.news.append((owner, envelope))

    def pass_on(self, link: int, now: float) -> list[SendFrames]:
        """Send the records of a whole message that are news to a few random neighbours, never back to their sender.

        With one record its owner is left out, too: it knows its own. With more, it is not worth a frame each.
        """
        entry = self._links.get(link)
        if entry is None or not entry.news:
            return []
        news, entry.news = entry.news, []
        without = {entry.peer, news[0][0]} if len(news) == 1 else {entry.peer}
        links = [each for peer, each in self._gossip_links().items() if peer not in without]
        frames = tuple(encode_records([envelope for _, envelope in news]))
        return [SendFrames(link, frames, is_reply=False) for link in self._sample(links)]

    def on_summary(self, link: int, digest: bytes, now: float) -> list[SendFrames]:
        """Answer with our own sum and list when the sums differ and the peer has not just got our list.

        A peer with an earlier sum of ours has nothing that we lack. It gets only the entries that are new since, and no
        sum, which would make it send its list.
        """
        entry = self._links.get(link)
        if entry is None or link not in self._gossiping or digest == self._store.summary():
            return []
        if now < entry.next_digest_at:
            self._counts["digest_held_back"] += 1
            return []
        entry.next_digest_at = now + DIGEST_INTERVAL_S
        if (new := self._store.entries_since(digest)) is not None:
            self._counts["digest_of_changes"] += 1
            return [SendFrames(link, tuple(encode_digest(new)), is_reply=True)]
        entry.next_digest_at = now + max(DIGEST_INTERVAL_S, len(self._store) / DIGEST_ENTRIES_PER_S)
        frames = (encode_summary(self._store.summary()), *encode_digest(self._store.entries()))
        return [SendFrames(link, frames, is_reply=True)]

    def on_digest(self, link: int, digest: Digest, now: float) -> list[SendFrames]:
        """Ask for the records that the peer has newer; one that another neighbour was just asked for waits in line."""
        entry = self._links.get(link)
        if entry is None or link not in self._gossiping:
            return []
        missing: list[PeerId] = []
        outdated: dict[PeerId, None] = {}
        _end_waits(entry, now)
        room = self._store.room_for_introduced(entry.peer) - len(entry.wanted)
        for peer, seq in digest.entries:
            known_seq = self._store.seq(peer)
            if seq <= known_seq:
                continue
            if known_seq < 0 and (kept := self._book.get(peer)) and not self._book.life_left_s(peer, seq, now, 1.0):
                if seq < kept.seq:
                    outdated[peer] = None
                continue
            needs_room = known_seq < 0 and not self._is_needed(peer, seq)
            if needs_room and room <= 0:
                self._counts["want_introducer_full"] += 1
                continue
            if peer in entry.wanted or self._waits_in_line(link, peer, seq, now):
                continue
            if len(entry.wanted) >= WANTED_PER_LINK_MAX:
                self._ask_later(entry, peer, seq)
                continue
            self._ask(entry, peer, now)
            missing.append(peer)
            room -= needs_room
        frames = (*encode_want(missing), *self._lapsed_for(entry, outdated))
        return [SendFrames(link, frames, is_reply=True)] if frames else []

    def _is_needed(self, peer: PeerId, seq: int) -> bool:
        """Whether an unknown member's record is asked for beyond the neighbour's quota."""
        if self._store.is_real(peer) or self._store.shares.is_up(peer):
            return True
        kept = self._book.get(peer)
        return self._store.has_readers(peer) and (kept is None or kept.seq < seq)

    def _ask_later(self, entry: _SyncLink, peer: PeerId, seq: int) -> None:
        if len(entry.unasked) < self._store.records_max:
            entry.unasked[peer] = seq
        else:
            self._counts["want_full"] += 1

    def ask_for_more(self, link: int, now: float) -> list[SendFrames]:
        """Go on with a long list, because records have arrived. The neighbour's next list may be minutes away."""
        entry, effects = self._links.get(link), list[SendFrames]()
        while entry and entry.unasked and len(entry.wanted) + ENTRIES_PER_MESSAGE_MAX <= WANTED_PER_LINK_MAX:
            some = list(islice(entry.unasked, ENTRIES_PER_MESSAGE_MAX))
            effects += self.on_digest(link, Digest(tuple((peer, entry.unasked.pop(peer)) for peer in some)), now)
        return effects

    def on_reported(self, link: int, peers: Iterable[PeerId], now: float) -> list[SendFrames]:
        """Ask for the missing records of members that the neighbour reports as up. They may have found no room while
        they seemed to be down."""
        unknown = tuple((peer, SEQ_MAX) for peer in peers if peer not in self._store and self._store.is_listed(peer))
        return self.on_digest(link, Digest(unknown), now) if unknown else []

    def _waits_in_line(self, link: int, peer: PeerId, seq: int, now: float) -> bool:
        """Whether another neighbour was just asked, so that this one waits for its turn."""
        claim = self._claims.get(peer)
        if claim is None or (claim.next_at <= now and not claim.waiting):
            return False
        if any(waiting == link for waiting, _ in claim.waiting):
            return True
        if len(claim.waiting) >= CLAIMANTS_WAITING_MAX:
            return False
        claim.waiting.append((link, seq))
        return True

    def _ask(self, entry: _SyncLink, peer: PeerId, now: float) -> None:
        entry.wanted.pop(peer, None)
        entry.wanted[peer] = now + WANT_TIMEOUT_S
        claim = self._claims.get(peer)
        if claim is None:
            if len(self._claims) >= CLAIMS_MAX:
                self._counts["claims_full"] += 1
                return
            claim = self._claims[peer] = _Claim(0.0)
        claim.next_at = now + NEXT_CLAIMANT_S
        self._claims_due.append((claim.next_at, peer))

    def _ask_next_claimants(self, now: float) -> list[SendFrames]:
        asked: dict[int, list[PeerId]] = {}
        while self._claims_due and self._claims_due[0][0] <= now:
            due, peer = self._claims_due.popleft()
            claim = self._claims.get(peer)
            if claim is None or claim.next_at != due:
                continue
            link = self._next_claimant(claim, peer, now)
            if link is None:
                del self._claims[peer]
                continue
            self._counts["want_next_claimant"] += 1
            self._ask(self._links[link], peer, now)
            asked.setdefault(link, []).append(peer)
        return [SendFrames(link, tuple(encode_want(peers)), is_reply=False) for link, peers in asked.items()]

    def _next_claimant(self, claim: _Claim, peer: PeerId, now: float) -> int | None:
        while claim.waiting:
            link, seq = claim.waiting.pop(0)
            entry = self._links.get(link)
            if entry is None or seq <= self._store.seq(peer):
                continue
            _end_waits(entry, now)
            if len(entry.wanted) < WANTED_PER_LINK_MAX:
                return link
            self._ask_later(entry, peer, seq)
        return None

    def on_want(self, link: int, want: Want) -> list[SendFrames]:
        """Send the records that were asked for; what we do not have is left out."""
        if link not in self._links:
            return []
        if self._store.own in want.peers:
            self._note_own_wanted(self._links[link])
        found = [self._store.get(peer) for peer in dict.fromkeys(want.peers)]
        frames = tuple(encode_records([sealed.envelope for sealed in found if sealed is not None]))
        frames += tuple(self._lapsed_for(self._links[link], dict.fromkeys(want.peers)))
        return [SendFrames(link, frames, is_reply=True)] if frames else []

    def _note_own_wanted(self, entry: _SyncLink) -> None:
        seq = self._store.seq(self._store.own)
        times = entry.own_wanted[1] + 1 if entry.own_wanted[0] == seq else 1
        entry.own_wanted = (seq, times)
        if times > OWN_WANTS_MAX:
            self._counts["record_refused_by_neighbour"] += 1

    def next_deadline(self) -> float | None:
        """Return when neighbours are asked to compare, or the next one in line for a record."""
        times = [self._summary_due if self._gossiping else None, self._claims_due[0][0] if self._claims_due else None]
        return min((time for time in times if time is not None), default=None)

    def on_deadline(self, now: float) -> list[SendFrames]:
        """Ask those in line for records that have not come, and a few neighbours to compare."""
        effects = self._ask_next_claimants(now)
        if self._summary_due is None or self._summary_due > now:
            return effects
        self._summary_due = now + self._jittered(SUMMARY_INTERVAL_S)
        frame = encode_summary(self._store.summary())
        links = self._sample(list(self._gossip_links().values()))
        return [*effects, *(SendFrames(link, (frame,), is_reply=False) for link in links)]

    def _one_link_per_peer(self) -> list[int]:
        return [of_peer[-1] for of_peer in self._by_peer.values()]

    def _gossip_links(self) -> dict[PeerId, int]:
        return {self._links[link].peer: link for link in self._gossiping}

    def _sample(self, links: list[int]) -> list[int]:
        """Return the links of attached members, and a few random others."""
        attached = [link for link in links if link in self._attached]
        links = [link for link in links if link not in self._attached]
        for at in range(min(FANOUT, len(links))):
            other = at + int(self._rng.random() * (len(links) - at))
            links[at], links[other] = links[other], links[at]
        return attached + links[:FANOUT]

    def _jittered(self, interval_s: float) -> float:
        return interval_s * (0.75 + 0.5 * self._rng.random())
