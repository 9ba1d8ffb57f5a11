"""The verified member records of one realm, bounded in number, each until it expires. Pure.

Records are ordered by their number, and age on the monotonic clock from their receipt. Their dates decide nothing.

A record is *proved* when its member has proved its membership to this node. Any member can make up others and sign
their records, so each member may bring only so many that nothing proves and that are down. A member that is up always
gets in: in a full store, `RecordShares` chooses the record that gives way.
"""

import hashlib
import heapq
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.realm.keys import RealmKeys
from dep2p.protocols.realm.member_record import (
    TRANSIENT_FEATURE,
    MemberRecord,
    SealedRecord,
    check_signature,
    open_envelope,
    with_mac_of,
)
from dep2p.protocols.realm.offer_index import OfferIndex
from dep2p.protocols.realm.record_shares import RecordShares
from dep2p.protocols.realm.statement import MemberStatement
from dep2p.types import PeerId, peer_id_bytes

_NO_STATEMENT: Final = MemberStatement()

OWNER_BURST: Final = 8.0
OWNER_RECORDS_PER_S: Final = 0.5
"""The rate limit for one member's record changes. Of the excess ones, only the latest is taken, later."""

CHANGES_KEPT: Final = 256
"""A neighbour that is behind by at most this many records gets a list of only those."""

UNPROVED_PER_INTRODUCER_MAX: Final = 1_024
"""Records of members that are down and that this node never met, for each member that brought them first."""

Refusal = Literal["invalid", "stale", "conflict", "owner_rate", "full", "introducer_full", "unlisted"]


class Applied(Struct, frozen=True):
    """The record counts from now on."""

    sealed: SealedRecord
    previous: SealedRecord | None
    life_s: float
    evicted: SealedRecord | None = None
    """The record that made room for it."""


class Lapsed(Struct, frozen=True):
    """The record is genuine, but only of use to the address book: it has no life left, or is a reader's and finds no
    room."""

    sealed: SealedRecord


class RecordSource(Struct, frozen=True):
    """Where a record came from: the member at the other end of the link (None: from disk), and the link's scope."""

    introducer: PeerId | None = None
    scope: AddressScope = AddressScope.PUBLIC
    is_stored: bool = False
    """It is from this node's disk, where records have the MAC of the realm's first key."""
    is_answer: bool = False
    """It comes from this leaf's hub, which sends only what the leaf has asked for, and only once."""


class StoredRecord(Struct, frozen=True):
    """A record with what this node knows of it, as it is kept between runs."""

    envelope: bytes
    is_proved: bool
    scope: AddressScope
    """The narrowest scope of the links that brought the member's records."""


class OwnRecordSeen(Struct, frozen=True):
    """A member has a record that this node signed and that is ahead of the current one: it is of an earlier run, or
    of a clone."""

    sealed: SealedRecord


class Refused(Struct, frozen=True):
    """The record does not count. ``reason`` is a counter's name; only "invalid" is the sender's fault."""

    reason: Refusal
    behind: PeerId | None = None
    """The record's owner, if this node has another record of it with the same or a higher number."""
    early: PeerId | None = None
    """The record's owner, if the record may count later: when the ledger lists it, or its rate allows."""
    without_room: PeerId | None = None
    """The record's owner, if the record would count once its member is up."""


Outcome = Applied | Lapsed | OwnRecordSeen | Refused


@dataclass(slots=True)
class _Bucket:
    tokens: float
    filled_at: float


_NO_SOURCE: Final = RecordSource()


def _whole_life_s(record: MemberRecord) -> float:
    return record.life_s


class RecordStore:
    """Records by peer, this node's own included."""

    def __init__(
        self,
        own: PeerId,
        keys: RealmKeys,
        *,
        records_max: int,
        owner_burst: float = OWNER_BURST,
        owner_records_per_s: float = OWNER_RECORDS_PER_S,
        unproved_per_introducer_max: int = UNPROVED_PER_INTRODUCER_MAX,
    ) -> None:
        """``records_max`` bounds foreign records, left ones included."""
        self.own: PeerId = own
        self.keys: RealmKeys = keys
        """The keys of the MACs of all records here."""
        self._first_keys = keys
        self._replaced_keys: list[RealmKeys] = []
        self.is_listed: Callable[[PeerId], bool] = lambda _: True
        self.certified: Container[PeerId] = ()
        """The peers that the ledger names. They are not invented, so they count against no introducer."""
        self.has_readers: Callable[[PeerId], bool] = lambda _: False
        """Whether a member has declared readers. Its record then tells whether messages are to wait for it."""
        self.shares: RecordShares = RecordShares()
        self.records_max: int = records_max
        self._owner_burst = owner_burst
        self._owner_records_per_s = owner_records_per_s
        self._records: dict[PeerId, SealedRecord] = {}
        self.index: OfferIndex = OfferIndex()
        """Services and groups of the records, this node's own included."""
        self._owners: dict[bytes, PeerId] = {}
        """The peer of each envelope that counts: neighbours pass on most records several times."""
        self._buckets: dict[PeerId, _Bucket] = {}
        self._expiries: list[tuple[float, PeerId]] = []
        self._expires_at: dict[PeerId, float] = {}
        self._sum = 0
        self._changes: deque[tuple[int, PeerId]] = deque(maxlen=CHANGES_KEPT)
        """The sum before each of the last new records, and its peer; empty after a drop."""
        self._unproved_max = unproved_per_introducer_max
        self._proved: dict[PeerId, None] = {}
        self._scopes: dict[PeerId, AddressScope] = {}

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._records

    def get(self, peer: PeerId) -> SealedRecord | None:
        """Return the record that counts for a peer."""
        return self._records.get(peer)

    def seq(self, peer: PeerId) -> int:
        """Return the sequence number of the record that counts; -1 without one."""
        sealed = self._records.get(peer)
        return -1 if sealed is None else sealed.record.seq

    def all(self) -> list[SealedRecord]:
        """Return every record, in the order of their arrival."""
        return list(self._records.values())

    def stored(self) -> list[StoredRecord]:
        """Return every foreign record, for keeping on disk."""
        return [
            StoredRecord(self._under(self._first_keys, sealed).envelope, peer in self._proved, self.scope(peer))
            for peer, sealed in self._records.items()
            if peer != self.own
        ]

    def _under(self, keys: RealmKeys, sealed: SealedRecord) -> SealedRecord:
        return sealed if keys == self.keys else with_mac_of(sealed, keys)

    def follow_ledger(self, member_keys: Sequence[bytes], is_listed: Callable[[PeerId], bool]) -> None:
        """Use the first of these MAC keys and accept all of them; drop and refuse the records of unlisted peers."""
        keys, *self._replaced_keys = (replace(self.keys, member_key=key) for key in member_keys)
        self.is_listed = is_listed
        for peer in [peer for peer in self._records if peer != self.own and not is_listed(peer)]:
            self.drop(peer)
        if keys != self.keys:
            self._records = {peer: with_mac_of(sealed, keys) for peer, sealed in self._records.items()}
            self._owners = {sealed.envelope: peer for peer, sealed in self._records.items()}
            self.keys = keys

    def _open(self, envelope: bytes, source: RecordSource) -> tuple[SealedRecord, bytes] | None:
        for keys in [self._first_keys] if source.is_stored else [self.keys, *self._replaced_keys]:
            try:
                sealed, signature = open_envelope(envelope, keys)
            except ProtocolError:
                continue
            return sealed if keys is self.keys else with_mac_of(sealed, self.keys), signature
        return None

    def entries(self) -> list[tuple[PeerId, int]]:
        """Return peers and sequence numbers. A node may take only the first, so transient members come last, and the
        real ones before the others."""
        return self._entries_of(self._records)

    def entries_since(self, summary: bytes) -> list[tuple[PeerId, int]] | None:
        """Return the `entries` that are new since this store had that summary; None when it remembers no such time."""
        earlier_sum = int.from_bytes(summary, "big")
        changed: dict[PeerId, None] = {}
        for sum_before, peer in reversed(self._changes):
            changed[peer] = None
            if sum_before == earlier_sum:
                return self._entries_of(changed)
        return None

    def _entries_of(self, peers: Iterable[PeerId]) -> list[tuple[PeerId, int]]:
        records = [self._records[peer].record for peer in peers]
        records.sort(key=lambda each: (TRANSIENT_FEATURE in each.features, self.shares.is_hearsay(each.peer)))
        return [(each.peer, each.seq) for each in records]

    def is_proved(self, peer: PeerId) -> bool:
        """Whether the peer has proved its membership to this node since its record is known, or is about to send it."""
        return peer in self._proved

    def prove(self, peer: PeerId) -> None:
        """Note that the peer proved its membership to this node."""
        self._proved[peer] = None
        if peer in self._expires_at:
            self.shares.add_real(peer)

    def is_real(self, peer: PeerId) -> bool:
        """Whether the peer is proved, or the ledger names it."""
        return peer in self._proved or peer in self.certified

    def forget_proof(self, peer: PeerId) -> None:
        """Forget that a peer proved itself when no record of it is known any more."""
        if peer not in self._records:
            self._proved.pop(peer, None)

    def scope(self, peer: PeerId) -> AddressScope:
        """Return the narrowest scope of the links that brought the peer's records."""
        return self._scopes.get(peer, AddressScope.PUBLIC)

    def room_for_introduced(self, introducer: PeerId) -> int:
        """Count the records of unknown members that are down which this node still takes from one member."""
        return 0 if self.is_full else max(0, self._unproved_max - len(self.shares.down_from(introducer)))

    def full_introducers(self) -> list[PeerId]:
        """Return the members whose quota is used up by members that are expected back. Ended runs are missed by
        nobody."""
        return [each for each in self.shares.introducers() if self._lasting_down_from(each) >= self._unproved_max]

    def _lasting_down_from(self, introducer: PeerId) -> int:
        records = (self._records[peer].record for peer in self.shares.down_from(introducer))
        return sum(each.state == "active" and TRANSIENT_FEATURE not in each.features for each in records)

    def evict(self) -> SealedRecord | None:
        """Make room for a member that has just proved itself. None when all members are real and up."""
        peer = self.shares.giving_way_to_real(is_up=True)
        return None if peer is None else self.drop(peer)

    def summary(self) -> bytes:
        """Return 32 bytes that are the same on every node with the same records: a sum, so that it costs one hash per
        change."""
        return self._sum.to_bytes(32, "big")

    @property
    def is_full(self) -> bool:
        """Whether the record of an unknown member needs another one's place."""
        return len(self._expires_at) >= self.records_max

    def put_own(self, sealed: SealedRecord) -> None:
        """Set this node's own record."""
        self._put(sealed)

    def offer(
        self,
        envelope: bytes,
        now: float,
        source: RecordSource = _NO_SOURCE,
        life_left_s: Callable[[MemberRecord], float | None] = _whole_life_s,
    ) -> Outcome:
        """Take a record from anywhere: cheap checks first, the signature last.

        ``life_left_s`` is asked about members without a record here. It returns None for a record that is used up.
        """
        owner = self._owners.get(envelope)
        if owner is not None:
            self._note_scope(owner, source.scope)
            return Refused("stale")
        opened = self._open(envelope, source)
        if opened is None:
            return Refused("invalid")
        sealed, signature = opened
        record = sealed.record
        if not self.is_listed(record.peer):
            return Refused("unlisted", early=record.peer)
        current = self._records.get(record.peer)
        if current is not None and record.seq <= current.record.seq:
            if sealed.envelope == current.envelope:
                return Refused("stale")
            if record.seq < current.record.seq:
                return Refused("stale", record.peer)
            if record.peer != self.own:
                return Refused("conflict", record.peer)
        life_s = life_left_s(record) if current is None and record.peer != self.own else record.life_s
        if life_s is None:
            return Refused("stale")
        if record.peer != self.own and life_s and (refusal := self._limit_hit(record, source, now)) is not None:
            if refusal == "owner_rate":
                return Refused(refusal, early=record.peer)
            if not self.has_readers(record.peer):
                return Refused(refusal, without_room=record.peer)
            life_s = 0.0
        try:
            check_signature(sealed, signature, self.keys.realm_id)
        except ProtocolError:
            return Refused("invalid")
        if record.peer == self.own:
            return OwnRecordSeen(sealed)
        if not life_s:
            return Lapsed(sealed)
        return self._apply(sealed, source, life_s, now)

    def _apply(self, sealed: SealedRecord, source: RecordSource, life_s: float, now: float) -> Applied:
        record, current = sealed.record, self._records.get(sealed.record.peer)
        self._take_token(record.peer, now)
        giving_way = self._giving_way(record.peer, source) if current is None and self.is_full else None
        evicted = None if giving_way is None else self.drop(giving_way)
        self._put(sealed)
        self._expire_at(record, now + life_s)
        self._note_scope(record.peer, source.scope)
        if current is None and self.is_real(record.peer):
            self.shares.add_real(record.peer)
        elif current is None:
            self.shares.add_introduced(record.peer, source.introducer)
        return Applied(sealed, current, life_s, evicted)

    def _limit_hit(self, record: MemberRecord, source: RecordSource, now: float) -> Refusal | None:
        current = self._records.get(record.peer)
        if current is None and (refusal := self._no_room(record.peer, source)) is not None:
            return refusal
        leaves = record.state == "left" and current is not None and current.record.state != "left"
        return None if leaves or self._has_token(record.peer, now) else "owner_rate"

    def _no_room(self, peer: PeerId, source: RecordSource) -> Literal["full", "introducer_full"] | None:
        if self.is_full:
            return None if self._giving_way(peer, source) else "full"
        if self.is_real(peer) or self.shares.is_up(peer) or source.is_answer:
            return None
        return None if source.introducer is None or self.room_for_introduced(source.introducer) else "introducer_full"

    def _giving_way(self, peer: PeerId, source: RecordSource) -> PeerId | None:
        is_up = self.shares.is_up(peer)
        if self.is_real(peer):
            return self.shares.giving_way_to_real(is_up=is_up)
        return self.shares.giving_way_to_reported(source.introducer) if is_up else None

    def _note_scope(self, peer: PeerId, scope: AddressScope) -> None:
        if peer != self.own:
            self._scopes[peer] = min(scope, self._scopes.get(peer, scope))

    def drop(self, peer: PeerId) -> SealedRecord:
        """Remove and return a foreign record."""
        del self._expires_at[peer]
        sealed = self._records.pop(peer)
        self.index.replace(peer, sealed.record.statement, _NO_STATEMENT)
        self._owners.pop(sealed.envelope, None)
        self._buckets.pop(peer, None)
        self._scopes.pop(peer, None)
        self._proved.pop(peer, None)
        self.shares.remove(peer)
        self._sum = (self._sum - _weight(sealed)) % (1 << 256)
        self._changes.clear()  # a peer with an earlier sum has this record, and its list may bring it back
        return sealed

    def expires_at(self, peer: PeerId) -> float | None:
        """Return when the peer's record expires."""
        return self._expires_at.get(peer)

    def next_expiry(self) -> float | None:
        """Return when the next record expires."""
        while self._expiries:
            expires_at, peer = self._expiries[0]
            if self._expires_at.get(peer) == expires_at:
                return expires_at
            heapq.heappop(self._expiries)
        return None

    def expire(self, now: float) -> list[SealedRecord]:
        """Drop and return the expired records, but never this node's own."""
        expired: list[SealedRecord] = []
        while (due := self.next_expiry()) is not None and due <= now:
            _, peer = heapq.heappop(self._expiries)
            expired.append(self.drop(peer))
        return expired

    def _put(self, sealed: SealedRecord) -> None:
        peer = sealed.record.peer
        previous = self._records.get(peer)
        self._changes.append((self._sum, peer))
        if previous is not None:
            self._sum -= _weight(previous)
            self._owners.pop(previous.envelope, None)
        self.index.replace(
            peer, _NO_STATEMENT if previous is None else previous.record.statement, sealed.record.statement
        )
        self._records[peer] = sealed
        self._owners[sealed.envelope] = peer
        self._sum = (self._sum + _weight(sealed)) % (1 << 256)

    def _expire_at(self, record: MemberRecord, at: float) -> None:
        self._expires_at[record.peer] = at
        heapq.heappush(self._expiries, (at, record.peer))
        if len(self._expiries) > 2 * len(self._records) + 64:
            self._expiries = [(when, peer) for peer, when in self._expires_at.items()]
            heapq.heapify(self._expiries)

    def _has_token(self, peer: PeerId, now: float) -> bool:
        bucket = self._buckets.get(peer)
        if bucket is None:
            return True
        bucket.tokens = min(
            self._owner_burst, bucket.tokens + max(0.0, now - bucket.filled_at) * self._owner_records_per_s
        )
        bucket.filled_at = now
        return bucket.tokens >= 1.0

    def token_at(self, peer: PeerId) -> float:
        """Return when the rate allows the next record of a member, after the refusal "owner_rate"."""
        bucket = self._buckets[peer]
        return bucket.filled_at + (1.0 - bucket.tokens) / self._owner_records_per_s + 1e-3  # against rounding

    def _take_token(self, peer: PeerId, now: float) -> None:
        # Only for records whose signature was good: no member can use up another one's tokens.
        bucket = self._buckets.setdefault(peer, _Bucket(self._owner_burst, now))
        bucket.tokens = max(0.0, bucket.tokens - 1.0)


def _weight(sealed: SealedRecord) -> int:
    record = sealed.record
    return int.from_bytes(hashlib.sha256(peer_id_bytes(record.peer) + record.seq.to_bytes(8, "big")).digest(), "big")
