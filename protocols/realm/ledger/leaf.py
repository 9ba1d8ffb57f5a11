"""How a leaf keeps its excerpt of the ledger (docs/spec/realm.md §11.2). Pure.

A leaf does not hold all removals, so a certificate that a stranger shows proves nothing. It takes entries only from
its sources: full members that it lists, or that have its current key, which no member removed before then has.
"""

import hmac
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dep2p.base.text.member_names import is_member_name
from dep2p.identity import public_key_from_peer_id
from dep2p.protocols.realm.ledger.entries import EpochEnvelopes, LedgerEntry, RealmEpoch
from dep2p.protocols.realm.ledger.keyring import Keyring
from dep2p.protocols.realm.ledger.link import LinkState
from dep2p.protocols.realm.ledger.messages import (
    LedgerExcerpt,
    LedgerMessage,
    LedgerNeed,
)
from dep2p.protocols.realm.ledger.state import RECENT_EPOCHS, RealmLedger
from dep2p.protocols.realm.ledger.verdicts import ADMITTED
from dep2p.types import PeerId
lazy from dep2p.protocols.realm.ledger.excerpt import excerpt_of, key_proof

SUBJECTS_MAX: Final = 512
"""Peers and names that a leaf follows. Beyond it, it keeps the half that it has used last, which holds a whole
subscription group."""
HUB_WAIT_S: Final = 3.0
"""Seconds for which a listed peer waits until the leaf has heard from its hub."""
ANSWER_WAIT_S: Final = 8.0
"""Seconds for which a peer waits for the sources' answers about it."""


@dataclass(slots=True)
class _Source:
    link: LinkState
    opened_at: float
    asked: int | None = None
    """The number of the last request; None when a whole one is due."""
    answered: int = -1
    has_epoch: bool = True
    has_proved: bool = False
    was_ignored: bool = False
    may_lack_entries: bool = False
    """Whether it is owed a whole request once it is listed, which names the entries of this node."""


class LeafLedger:
    """The subjects that a leaf follows, and its requests about them."""

    def __init__(self, own: PeerId, ledger: RealmLedger, keyring: Keyring) -> None:
        self._own = own
        self._ledger = ledger
        self._keyring = keyring
        self._peers: dict[int, _Source] = {}
        self._wanted: dict[str, int] = {}
        """The number of the first request for each subject, the least recently used first."""
        self._found: dict[str, None] = {}
        """The subjects whose entries are in effect. Those of an answer that is still arriving are not."""
        self._number = 0
        self._room = SUBJECTS_MAX
        self._version = -1

    # Queries

    def knows(self, subject: str) -> bool:
        """Whether asking about a peer or a name would change nothing. This counts as a use of it."""
        number = self._wanted.pop(subject, None)
        if number is None:
            return not _is_subject(subject)
        self._wanted[subject] = number
        if subject in self._found:
            return True
        sources = self._sources()
        return bool(sources) and all(each.answered >= number for each in sources)

    @property
    def lacks_epoch(self) -> bool:
        """Whether the hub, which is the oldest source, knows of a removal that this node's epoch does not cover."""
        return not all(each.has_epoch for each in self._sources()[:1])

    def is_undecided(self, link: LinkState, now: float) -> bool:
        """Whether the verdict on a peer waits for what the sources say about it."""
        peer, sources = self._peers[link.number], self._sources()
        if not link.is_compared:
            return True
        if not any(each.link.is_dialed or each is not peer for each in sources):
            # A peer that calls a leaf which has just returned may be hiding its own removal.
            return now < peer.opened_at + (HUB_WAIT_S if self._ledger.may_read(link.peer) else ANSWER_WAIT_S)
        number = self._wanted.get(link.peer, 0)
        return now < peer.opened_at + ANSWER_WAIT_S and any(each.answered < number for each in sources)

    def deadlines(self, now: float) -> list[float]:
        """Return the times at which a verdict stops waiting."""
        waiting = [each.opened_at for each in self._peers.values() if each.link.verdict != ADMITTED]
        return [at + wait_s for at in waiting for wait_s in (HUB_WAIT_S, ANSWER_WAIT_S) if now < at + wait_s]

    def _sources(self) -> list[_Source]:
        return [each for each in self._peers.values() if each.answered >= 0 and self._ledger.may_read(each.link.peer)]

    def _trusts(self, peer: _Source) -> bool:
        ledger, link = self._ledger, peer.link
        is_member = ledger.may_read(link.peer) or (peer.has_proved and link.peer not in ledger.removals)
        return not link.is_leaf and (is_member or not self._keyring.keys)

    # Events

    def want(self, subjects: Iterable[str]) -> None:
        """Follow peers or names."""
        for subject in subjects:
            if subject in self._wanted:
                self._wanted[subject] = self._wanted.pop(subject)
            elif _is_subject(subject):
                self._wanted[subject] = self._number = self._number + 1

    def opened(self, link: LinkState, now: float) -> None:
        """Begin a link."""
        self._peers[link.number] = _Source(link, now)
        self.want([link.peer])

    def closed(self, link: int) -> None:
        """Forget a link."""
        self._peers.pop(link, None)

    def proved(self, link: LinkState, mac: bytes) -> None:
        """Check the peer's proof of the current key."""
        key = self._keyring.current
        if key is not None and _is_subject(link.peer):
            self._peers[link.number].has_proved = hmac.compare_digest(mac, key_proof(key, link.peer, self._own))

    def withheld(self, link: LinkState) -> None:
        """Note that a peer has asked for entries before this node listed it."""
        self._peers[link.number].may_lack_entries = True

    def takes(self, link: LinkState, entry: LedgerEntry) -> bool:
        """Whether to look at an entry from this peer."""
        peer = self._peers[link.number]
        if not self._trusts(peer):
            peer.was_ignored = True
            return False
        if isinstance(entry.content, RealmEpoch) and entry.id not in self._ledger.entries:
            self._show_to_hub(entry.content, peer)
        return not isinstance(entry.content, EpochEnvelopes)

    def _show_to_hub(self, epoch: RealmEpoch, sender: _Source) -> None:
        """Let the hub judge an epoch from another source, whose signer may have missed a removal."""
        current = self._ledger.current_epoch()
        if current is None or self._ledger.epochs[current].exclusions != epoch.exclusions:
            for hub in self._sources()[:1]:
                hub.may_lack_entries |= hub is not sender

    def answered(self, link: LinkState, end: LedgerExcerpt) -> None:
        """Note the end of an answer."""
        peer = self._peers[link.number]
        link.is_compared = True
        if not peer.was_ignored:
            peer.answered = end.number
            peer.has_epoch = end.has_epoch

    def trim(self) -> None:
        """Follow every member of the excerpt, and drop what exceeds its bounds."""
        ledger = self._ledger
        if ledger.version != self._version:
            # Members that came unasked are the first to go.
            used = list(self._wanted)
            self.want([*ledger.about, *used])
        epochs = ledger.ranked_epochs()
        if len(epochs) > RECENT_EPOCHS and ledger.epochs[epochs[0]].key_id in self._keyring.keys:
            epochs = epochs[:RECENT_EPOCHS]
        if len(self._wanted) > self._room:
            linked = (each.link.peer for each in self._peers.values())
            kept = dict.fromkeys([self._own, *linked, *list(self._wanted)[-SUBJECTS_MAX // 2 :]])
            ledger.reduce_to(excerpt_of(ledger, kept, epochs))
            self._wanted = {each: at for each, at in self._wanted.items() if each in kept or each in ledger.about}
            self._room = max(SUBJECTS_MAX, len(self._wanted) + SUBJECTS_MAX // 4)
            for peer in self._peers.values():
                peer.asked = None
        elif len(epochs) < len(ledger.epochs) or ledger.envelopes:
            ledger.reduce_to(excerpt_of(ledger, self._wanted, epochs))
        if ledger.version != self._version:
            self._version, self._found = ledger.version, dict.fromkeys([*ledger.about, *ledger.named])

    def owed(self, link: LinkState) -> Sequence[LedgerMessage]:
        """Return the requests that are due on a link."""
        peer = self._peers[link.number]
        if link.is_leaf or not link.peer_summary:
            return []
        is_trusted = self._trusts(peer)
        if peer.was_ignored and is_trusted:
            peer.was_ignored, peer.asked = False, None
        if peer.may_lack_entries and self._ledger.may_read(link.peer):
            peer.may_lack_entries, peer.asked = False, None
        asked = peer.asked
        if asked is None:
            # A stranger does not learn with whom this node talks.
            peer.asked, key = self._number if is_trusted else 0, self._keyring.current
            subjects = tuple(self._wanted) if is_trusted else ()
            ids = self._ledger.ids_for(link.peer)
            return [LedgerNeed(peer.asked, subjects, True, b"" if key is None else key.id, ids)]
        if asked == self._number or not is_trusted:
            return []
        peer.asked = self._number
        return [LedgerNeed(self._number, tuple(each for each, number in self._wanted.items() if number > asked))]


def _is_subject(text: str) -> bool:
    return is_member_name(text) or public_key_from_peer_id(PeerId(text)) is not None
