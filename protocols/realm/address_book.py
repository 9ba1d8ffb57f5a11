"""What a node remembers of members after their records have expired, and when it dials them (docs/spec/realm.md §6.1).
Pure.

A record lives for a day. A member without a live record is *absent*: it is still listed and dialed, so that any two
members find each other again. The book also remembers the number of each expired record. Otherwise neighbours, which
received it at different times, would hand it back to each other for ever.

Ages count the seconds that this node has run, over all its runs. No wall clock can expire or revive an entry.
"""

from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from cachetools import FIFOCache
from msgspec import Struct
from msgspec.structs import replace

from dep2p.protocols.realm.announcements import announcements_in
from dep2p.protocols.realm.dial_line import DialLine
from dep2p.protocols.realm.marks import INTERMITTENT_MARK, LEAF_MARK
from dep2p.protocols.realm.member_record import TRANSIENT_FEATURE, SealedRecord
from dep2p.protocols.realm.statement import TopicGroup
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId, Rng

GOOD_ADDRS_MAX: Final = 4
DIAL_BACKOFF: Final = Backoff(first_s=5.0, max_s=25.0)
LONG_ABSENCE_S: Final = 180 * 86_400.0
"""After this long, a node that has other members dials an absent one only once an hour."""
LONG_ABSENCE_DIAL_S: Final = 3_600.0
ROUND_S: Final = 5.0
"""The least time between two rounds of dials."""
ROUND_DIALS: Final = 4
ROUND_DIALS_ALONE: Final = 16
_LAST_DIALED_MAX: Final = 4 * ROUND_DIALS_ALONE
_QUEUE_OWNERS_MAX: Final = 65_536
"""Beyond this, the name that was unused for longest is forgotten."""


class BookEntry(Struct, omit_defaults=True):
    """One member, as it is kept in memory and on disk."""

    peer: PeerId
    seq: int = -1
    """The number of its last record."""
    received_s: float = 0.0
    """When that record arrived, in this node's running time."""
    life_s: float = 0.0
    """How long that record counts from then on; 0 if it arrived as expired."""
    envelope: bytes = b""
    """That record after it has expired, for members that have an older one."""
    addrs: tuple[str, ...] = ()
    """The plausible addresses in its last record that had any."""
    good_addrs: tuple[str, ...] = ()
    """The addresses at which this node has reached it, the latest first."""
    name: str = ""
    """Its field ``name``."""
    last_seen_s: float | None = None
    """When it was last connected, in Unix seconds. This is only shown, and decides nothing."""
    is_met: bool = False
    """Whether it has ever proved its membership to this node."""
    is_lasting: bool = False
    """Whether it is expected back: it has not left, is not transient, and was not forgotten."""
    announced: tuple[TopicGroup, ...] = ()
    """The announcements in its last record."""
    is_leaf: bool = False
    is_intermittent: bool = False

    @property
    def has_ended(self) -> bool:
        """Whether its record or `AddressBook.forget` has said that it is not expected back."""
        return not self.is_lasting and (self.seq > 0 or self.life_s > 0)


class BookContents(Struct, frozen=True):
    """The book as it is kept between runs."""

    running_s: float = 0.0
    own_seq: int = 0
    entries: tuple[BookEntry, ...] = ()
    queue_owners: dict[str, PeerId] = {}
    """The owners of the queue names that this node has used, the oldest first."""


class AddressBook:
    """The entries of one realm's members, with or without a live record."""

    def __init__(self, rng: Rng) -> None:
        self.version: int = 0
        """Rises with each change that is worth a write to disk."""
        self._rng = rng
        self._entries: dict[PeerId, BookEntry] = {}
        self._announced: dict[str, dict[tuple[str, PeerId], BookEntry]] = {}
        """The announced names and their members, by kind."""
        self._lasting_full: dict[PeerId, BookEntry] = {}
        self._dialable_full: dict[PeerId, BookEntry] = {}
        self._dialable_leaves: dict[PeerId, BookEntry] = {}
        self._expired: dict[PeerId, BookEntry] = {}
        """These four hold only members that are expected back, so that no event has to walk the whole book."""
        self._queue_owners: dict[str, PeerId] = {}
        self._running_offset_s = 0.0
        self._dials: dict[PeerId, tuple[float, int]] = {}
        """The time of the next dial, and the number of dials so far."""
        self._line = DialLine()
        self.last_dialed: FIFOCache[PeerId, None] = FIFOCache(_LAST_DIALED_MAX)
        """The full members of the last rounds."""
        self._round_at: float | None = None
        self._last_round_at = float("-inf")

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[BookEntry]:
        return iter(self._entries.values())

    def get(self, peer: PeerId) -> BookEntry | None:
        """Return the entry of a member."""
        return self._entries.get(peer)

    @property
    def expects_full_member(self) -> bool:
        """Whether a member that is no leaf is expected back."""
        return bool(self._lasting_full)

    def latest_expired(self) -> Iterator[BookEntry]:
        """Return the members that are expected back and whose records have expired, the last to expire first."""
        return reversed(self._expired.values())

    def _index(self, peer: PeerId) -> None:
        entry = self._entries.get(peer, BookEntry(peer))
        has_addrs = bool(entry.addrs or entry.good_addrs)
        for index, belongs in (
            (self._lasting_full, not entry.is_leaf),
            (self._dialable_full, has_addrs and not entry.is_leaf),
            (self._dialable_leaves, has_addrs and entry.is_leaf),
            (self._expired, bool(entry.envelope)),
        ):
            if belongs and entry.is_lasting:
                index[peer] = entry
            else:
                index.pop(peer, None)

    def announced(self, kind: str) -> Iterator[tuple[str, BookEntry]]:
        """Return the names of a kind in the members' last records, each with its member."""
        return ((name, entry) for (name, _), entry in self._announced.get(kind, {}).items())

    def _set_announced(self, entry: BookEntry, announced: tuple[TopicGroup, ...]) -> None:
        for each in entry.announced:
            if each not in announced and (of_kind := self._announced.get(each.group)):
                of_kind.pop((each.topic, entry.peer), None)
                if not of_kind:
                    del self._announced[each.group]
        entry.announced = announced
        for each in announced:
            self._announced.setdefault(each.group, {})[each.topic, entry.peer] = entry

    def queue_owner(self, name: str) -> PeerId | None:
        """Return the member that owned a queue's name when this node last used it."""
        return self._queue_owners.get(name)

    def set_queue_owner(self, name: str, peer: PeerId | None) -> None:
        """Remember the owner of a queue's name; None forgets it."""
        self.version += self._queue_owners.pop(name, None) != peer
        if peer is not None:
            self._queue_owners[name] = peer
        if len(self._queue_owners) > _QUEUE_OWNERS_MAX:
            del self._queue_owners[next(iter(self._queue_owners))]

    def age_s(self, entry: BookEntry, now: float) -> float:
        """Return how long this node has run since the member's last record arrived."""
        return now + self._running_offset_s - entry.received_s

    def life_left_s(self, peer: PeerId, seq: int, now: float, life_s: float) -> float | None:
        """Return how long a record counts from now on, if a new one counts for ``life_s``. None: it is used up."""
        entry = self._entries.get(peer)
        if entry is None or seq > entry.seq:
            return life_s
        if seq < entry.seq:
            return None
        left_s = entry.life_s - self.age_s(entry, now) if entry.life_s else life_s
        return left_s if left_s > 0 and life_s else None

    def load(self, contents: BookContents, now: float) -> None:
        """Take the book of an earlier run, before any other change."""
        self._running_offset_s = contents.running_s - now
        self._entries = {entry.peer: entry for entry in contents.entries}
        self._queue_owners = dict(contents.queue_owners)
        for entry in self:
            self._set_announced(entry, entry.announced)
        for entry in sorted(self, key=lambda entry: entry.received_s):
            self._index(entry.peer)

    def contents(self, own_seq: int, now: float) -> BookContents:
        """Return a copy for the disk."""
        entries = tuple(replace(entry) for entry in self)
        return BookContents(now + self._running_offset_s, own_seq, entries, dict(self._queue_owners))

    def received(self, sealed: SealedRecord, addrs: Sequence[str], life_s: float, now: float) -> BookEntry:
        """Note a member's record, which counts for ``life_s`` from now on, and its plausible addresses."""
        record = sealed.record
        entry = self._entry(record.peer)
        before = (entry.addrs, entry.name, entry.is_lasting, entry.envelope, entry.announced)
        # Another member's memory of an absent one does not undo `forget`.
        if life_s or entry.is_lasting or entry.seq < 0:
            entry.is_lasting = record.state == "active" and TRANSIENT_FEATURE not in record.features
            self._set_announced(entry, announcements_in(record.statement.groups) if record.state == "active" else ())
            entry.is_leaf, entry.is_intermittent = LEAF_MARK in record.features, INTERMITTENT_MARK in record.features
        if record.seq != entry.seq or entry.envelope or not entry.life_s:
            entry.seq, entry.received_s, entry.life_s = record.seq, now + self._running_offset_s, life_s
        entry.addrs = tuple(addrs) or entry.addrs
        entry.name = record.statement.fields.get("name", "")
        entry.envelope = b""
        self._index(entry.peer)
        self.version += before != (entry.addrs, entry.name, entry.is_lasting, entry.envelope, entry.announced)
        return entry

    def expired(self, sealed: SealedRecord) -> BookEntry:
        """Keep a record that no longer counts."""
        entry = self._entry(sealed.record.peer)
        entry.envelope = sealed.envelope
        self._index(entry.peer)
        self.version += 1
        return entry

    def seen(self, peer: PeerId, wall_s: float, dialed_addr: str | None = None) -> None:
        """Note that a member is, or just was, connected."""
        entry = self._entry(peer)
        before = (entry.is_met, entry.good_addrs)
        entry.is_met, entry.last_seen_s = True, wall_s
        if dialed_addr is not None:
            entry.good_addrs = tuple(dict.fromkeys((dialed_addr, *entry.good_addrs)))[:GOOD_ADDRS_MAX]
            self._index(peer)
        self.version += before != (entry.is_met, entry.good_addrs)
        self._dials.pop(peer, None)

    def forget(self, peer: PeerId, now: float, *, keeps_envelope: bool = True) -> None:
        """Stop listing and dialing a member until it issues a new record."""
        entry = self._entry(peer)
        self._set_announced(entry, ())
        # The record counts as used up, so that no neighbour brings it back.
        self._entries[peer] = BookEntry(
            peer, entry.seq, now + self._running_offset_s - 1.0, 1.0, entry.envelope if keeps_envelope else b""
        )
        self._index(peer)
        self._dials.pop(peer, None)
        self.version += 1

    def drop(self, peer: PeerId) -> None:
        """Delete all knowledge of a peer."""
        self._dials.pop(peer, None)
        if (entry := self._entries.pop(peer, None)) is not None:
            self._set_announced(entry, ())
            self._index(peer)
            self.version += 1

    def _entry(self, peer: PeerId) -> BookEntry:
        entry = self._entries.get(peer)
        if entry is None:
            entry = self._entries[peer] = BookEntry(peer)
        return entry

    # Dials

    def next_deadline(self) -> float | None:
        """When `dial_round` is due."""
        return self._round_at

    def dial_soon(self, at: float, *, resets_backoff: bool = False) -> None:
        """Have a round at that time, or as soon after it as the pace allows, because any member may be wanted now."""
        if resets_backoff:
            self._dials.clear()
        self._line.outdate()
        self._plan_round(at)

    def dial_member_soon(self, peer: PeerId, at: float) -> None:
        """As `dial_soon`, because one member may be wanted now."""
        self._line.add(peer)
        self._plan_round(at)

    def _plan_round(self, at: float) -> None:
        at = max(at, self._last_round_at + ROUND_S)
        self._round_at = at if self._round_at is None else min(self._round_at, at)

    def dial_round(
        self, is_wanted: Callable[[BookEntry], bool], now: float, *, with_leaves: bool, is_alone: bool
    ) -> list[PeerId]:
        """Return those of the wanted members to dial now: the longest waiting first, then the last heard of.

        Only members that are expected back and have an address are dialed.
        """
        entries = ChainMap(self._dialable_full, self._dialable_leaves if with_leaves else {})
        if self._line.is_outdated:
            wanted = sorted(filter(is_wanted, entries.values()), key=self._turn)
            self._line.renew([entry.peer for entry in wanted], len(entries))
        front = self._line.front(lambda peer: peer in entries and is_wanted(entries[peer]))
        order = sorted(map(entries.__getitem__, front), key=self._turn)
        due = [entry for entry in order[: ROUND_DIALS_ALONE if is_alone else ROUND_DIALS] if self._due(entry) <= now]
        for entry in due:
            tries = self._dials.get(entry.peer, (0.0, 0))[1] + 1
            is_long = not is_alone and self.age_s(entry, now) > LONG_ABSENCE_S
            wait_s = LONG_ABSENCE_DIAL_S if is_long else DIAL_BACKOFF.jittered(tries, self._rng)
            self._dials[entry.peer] = (now + wait_s, tries)
            self._line.dialed(entry.peer, is_due_soon=not is_long)
            if not entry.is_leaf:
                self.last_dialed[entry.peer] = None
        self._round_at = None
        if due:
            self._last_round_at = now
        if order:
            self._plan_round(min(map(self._due, order)))
        return [entry.peer for entry in due]

    def _turn(self, entry: BookEntry) -> tuple[float, float]:
        return self._due(entry), -entry.received_s

    def _due(self, entry: BookEntry) -> float:
        return self._dials.get(entry.peer, (float("-inf"), 0))[0]
