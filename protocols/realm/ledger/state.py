"""The ledger of one realm at one node: which entries count, and who is a member by them (docs/spec/realm.md §9). Pure.

A ledger is a set, not a chain: admins on both sides of a partition add entries, and the union counts. Its order only
puts each entry behind those that entitle its signer. An entry leaves the set in two ways. Old epochs are pruned. And
when a signer loses its power, its entries are void, except those that the one who took the power lists as kept.
"""

import hashlib
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, Literal

from msgspec import Struct

from dep2p.protocols.realm.ledger.changes import CertificateHistory, CertificateRank, allows_more
from dep2p.protocols.realm.ledger.clocks import CLOCK_SET_MS
from dep2p.protocols.realm.ledger.entries import (
    NEVER_MS,
    Charter,
    EpochEnvelopes,
    Invitation,
    InviteClaim,
    InviteWithdrawal,
    LedgerEntry,
    MemberCertificate,
    MemberGrant,
    MemberRemoval,
    RealmEpoch,
    key_bytes,
)
from dep2p.protocols.rights.roles import Role
from dep2p.types import PeerId, RealmId

ENTRIES_MAX: Final = 32_768
LEDGER_BYTES_MAX: Final = 32 * 1_048_576
RESERVE: Final = 1.5
"""Entries that revoke access are accepted up to this multiple of both limits, so a full realm can remove a member."""
AUTHORITY_RESERVE: Final = 1.75
"""The same for entries of the authority, which removes an admin that has filled the ledger."""
EPOCHS_MAX: Final = 1_024
ENVELOPES_MAX: Final = 3
"""The newest epochs whose envelopes stay, besides the current one and those of `RealmLedger.outlasting`."""

RECENT_EPOCHS: Final = 3
"""The newest epochs, which an excerpt always has."""

EntryOutcome = Literal["added", "known", "unentitled", "number", "full", "forged"]
InviteState = Literal["open", "used", "expired", "withdrawn"]


class ListedMember(Struct, frozen=True):
    """A peer that has a certificate, or a claim on a bearer invite, and is not removed. Times are Unix milliseconds."""

    grant: MemberGrant
    signer: PeerId
    not_before_ms: int
    not_after_ms: int
    """The end of its validity, renewals included."""


class RealmLedger:
    """The entries that count, and their indexes. Only its methods change them."""

    def __init__(self, realm_id: RealmId, charter_id: bytes | None) -> None:
        """``charter_id``: the id of the first charter of a governed realm; None for an open one."""
        self.realm_id = realm_id
        self.charter_id = charter_id
        self.is_excerpt: bool = False
        """Whether this is the part that a leaf holds. It has no envelopes, and not all exclusions."""
        self.version: int = 0
        """Rises with each change."""
        self.revision: int = 0
        """Rises with each change other than a join, which adds one member and affects no other."""
        self._regained: dict[PeerId, bytes] = {}
        """For `regained`: the id of the certificate that counted for each such member afterwards. It is not stored."""
        self._clear()

    def _revise(self) -> None:
        self.version += 1
        self.revision += 1
        self.joins: list[LedgerEntry] = []
        """The certificates and claims that were added since the last revision."""
        self._summary: bytes | None = None
        self._ranked: list[bytes] | None = None
        self._exclusions_digest: bytes | None = None

    def _clear(self) -> None:
        self._revise()
        self.positions: dict[bytes, int] = {}
        """Numbers that rise in the order of the entries."""
        self.roots: list[bytes] = []
        """The ids of the first entry and of all charters."""
        self.about: dict[str, list[LedgerEntry]] = {}
        """The entries about each peer and each invite."""
        self.named: dict[str, list[PeerId]] = {}
        """The peers that have or had each name in a certificate."""
        self._claimants: dict[PeerId, dict[PeerId, None]] = {}
        """The users of each invitation that have no certificate."""
        self.entries: dict[bytes, LedgerEntry] = {}
        self.size_bytes: int = 0
        self.charter: Charter | None = None
        self.certificates: dict[PeerId, tuple[LedgerEntry, MemberCertificate]] = {}
        """The certificate that counts for each peer, also for a removed one."""
        self.histories: dict[PeerId, CertificateHistory] = {}
        """Only for peers with several certificates."""
        self.removals: dict[PeerId, tuple[LedgerEntry, MemberRemoval]] = {}
        self.invitations: dict[PeerId, tuple[LedgerEntry, Invitation]] = {}
        self.invited: dict[PeerId, dict[PeerId, None]] = {}
        """The peers that have used each invitation."""
        self.epochs: dict[bytes, RealmEpoch] = {}
        self.envelopes: dict[bytes, tuple[LedgerEntry, EpochEnvelopes]] = {}
        """By the id of their epoch's entry."""
        self._withdrawn: dict[PeerId, None] = {}
        self._authorities: dict[PeerId, None] = {}
        """Present and former keys of the authority."""
        self.admins: dict[PeerId, None] = {}
        """Present and former admins."""
        self._kept: dict[PeerId, dict[bytes, None]] = {}
        self._exclusions: dict[bytes, None] = {}

    # Queries

    @property
    def summary(self) -> bytes:
        """32 bytes that are equal at nodes with the same entries."""
        if self._summary is None:
            self._summary = _digest(self.entries)
        return self._summary

    @property
    def exclusions(self) -> bytes:
        """32 bytes that change whenever a peer may have lost its right to a key."""
        if self._exclusions_digest is None:
            self._exclusions_digest = _digest(self._exclusions)
        return self._exclusions_digest

    @property
    def fill(self) -> float:
        """The used part of the ledger's room; from 1.0 on it takes no new member. Epochs have bounds of their own."""
        count = len(self.entries) - len(self.epochs) - len(self.envelopes)
        size_bytes = self.size_bytes - sum(len(entry.body) for entry, _ in self.envelopes.values())
        return max(count / ENTRIES_MAX, size_bytes / LEDGER_BYTES_MAX)

    @property
    def renewed_until_ms(self) -> int:
        """The latest end of validity that an epoch gives; 0 without one."""
        if self.is_excerpt and self.charter is not None and self.epochs:
            return max(self.entries[each].issued_ms for each in self.epochs) + self.charter.certificate_life_ms
        return max((each.not_after_ms for _, each in self.envelopes.values()), default=0)

    def is_admin(self, peer: PeerId) -> bool:
        """Whether the peer may sign entries now."""
        held = self.certificates.get(peer)
        return held is not None and held[1].grant.role is Role.ADMIN and peer not in self.removals

    def may_read(self, peer: PeerId) -> bool:
        """Whether the peer has a certificate, also an expired one, and is not removed."""
        return peer in self.certificates and peer not in self.removals

    def ids_for(self, peer: PeerId) -> tuple[bytes, ...]:
        """Return the entries' ids. That of an invitation is a secret between the realm and the invited."""
        hidden = {} if self.may_read(peer) else {entry.id: None for entry, _ in self.invitations.values()}
        return tuple(each for each in self.entries if each not in hidden)

    def is_authority(self, key: PeerId) -> bool:
        """Whether the key is one of the present authority."""
        return self.charter is not None and key in self.charter.keys

    def is_appointed(self, peer: PeerId) -> bool:
        """Whether the authority has certified the peer: then no admin can change or remove it."""
        held = self.certificates.get(peer)
        return held is not None and held[0].signer in self._authorities

    def is_overruled_by_authority(self, peer: PeerId) -> bool:
        """Whether a certificate of the authority would end the peer's removal: only admins have signed it."""
        return not any(each.signer in self._authorities for each in self._removals_of(peer))

    def _removals_of(self, peer: PeerId) -> list[LedgerEntry]:
        return [each for each in self.about.get(peer, ()) if isinstance(each.content, MemberRemoval)]

    def signed_by(self, signer: PeerId) -> tuple[bytes, ...]:
        """Return the ids of a signer's entries."""
        return tuple(entry.id for entry in self.entries.values() if entry.signer == signer)

    def conflicts(self) -> list[PeerId]:
        """Return the members whose certificate was changed concurrently, in different ways."""
        return [peer for peer, history in self.histories.items() if peer not in self.removals and history.has_conflict]

    def regained(self) -> list[PeerId]:
        """Return the members whose rights grew when a change became void, and that no admin has changed since."""
        members = (peer for peer in self._regained if self.may_read(peer))
        return [peer for peer in members if self.certificates[peer][0].id == self._regained[peer]]

    def holders_of(self, name: str) -> list[PeerId]:
        """Return the peers, also removed ones, whose certificate has the name."""
        return [peer for peer in self.named.get(name, ()) if self.certificates[peer][1].grant.name == name]

    def is_name_used(self, name: str, by_other_than: PeerId, now_ms: int) -> bool:
        """Whether another peer, also a removed one, has or had the name, or an open invitation has it."""
        if any(peer != by_other_than for peer in self.named.get(name, ())):
            return True
        named = (key for key, (_, each) in self.invitations.items() if each.grant.name == name)
        return any(self.invite_state(key, now_ms) == "open" for key in named)

    def ranked_epochs(self) -> list[bytes]:
        """Return the ids of the epochs' entries, the newest first."""
        if self._ranked is None:
            self._ranked = sorted(self.epochs, key=lambda each: (self.epochs[each].number, each), reverse=True)
        return self._ranked

    def epochs_from(self, number: int) -> list[bytes]:
        """Return the ids of the epochs with this number or a higher one."""
        return list(takewhile(lambda each: self.epochs[each].number >= number, self.ranked_epochs()))

    @property
    def least_recent_epoch(self) -> int:
        """The lowest number among the `RECENT_EPOCHS`; 0 without an epoch."""
        return min((self.epochs[each].number for each in self.ranked_epochs()[:RECENT_EPOCHS]), default=0)

    def current_epoch(self) -> bytes | None:
        """Return the newest epoch whose key no former member holds; None when an admin has to make one."""
        exclusions = self.exclusions
        for each in self.ranked_epochs():
            covers_all = self.is_excerpt or self.epochs[each].exclusions == exclusions
            if covers_all and self.is_admin(self.entries[each].signer):
                return each
        return None

    def epochs_above_current(self) -> list[bytes]:
        """Return the epochs that outrank the current one: their signers knew of other removals than this node."""
        current = self.current_epoch()
        return [] if current is None else list(takewhile(lambda each: each != current, self.ranked_epochs()))

    def lacks_exclusions(self) -> bool:
        """Whether an admin's epoch above the current one has exclusions that this ledger has never had."""
        above = self.epochs_above_current()
        known = {epoch.exclusions for each, epoch in self.epochs.items() if each not in above}
        return any(
            self.is_admin(self.entries[each].signer) and self.epochs[each].exclusions not in known for each in above
        )

    def outlasting(self) -> list[bytes]:
        """Return the old epochs that renew a member for longer than the newest ones do.

        The signer of the newest ones had a slow clock, or did not know the member.
        """
        ranked, current = self.ranked_epochs(), self.current_epoch()
        old = [each for each in ranked[ENVELOPES_MAX:] if each in self.envelopes and each != current]
        if not old or self.charter is None:
            return []
        newest = [each for each in ranked if each in self.envelopes and each not in old]
        waiting = [peer for peer in self.certificates if peer not in self.removals]
        found: list[bytes] = []
        for epoch in sorted([*newest, *old], key=lambda each: -self.envelopes[each][1].not_after_ms):
            rest = [peer for peer in waiting if peer not in self.envelopes[epoch][1].sealed]
            if len(rest) < len(waiting) and epoch in old:
                found.append(epoch)
            waiting = rest
        return found[:ENVELOPES_MAX]

    def invite_state(self, key: PeerId, now_ms: int) -> InviteState:
        """Return the state of a known invitation."""
        invitation = self.invitations[key][1]
        if self._is_withdrawn(key):
            return "withdrawn"
        if len(self.invited[key]) >= invitation.uses:
            return "used"
        return "expired" if now_ms >= invitation.expires_ms else "open"

    def _is_withdrawn(self, key: PeerId) -> bool:
        # Its signer and each of its users know the private key.
        if key in self._withdrawn or not self.is_admin(self.invitations[key][0].signer):
            return True
        return not self.removals.keys().isdisjoint(self.invited[key].keys())

    def late_users(self) -> dict[PeerId, InviteState]:
        """Return the members that an uninformed admin certified after their invite had ended, until one is changed."""
        found: dict[PeerId, InviteState] = {}
        for key, users in self.invited.items():
            uses, end_ms = self.invitations[key][1].uses, self._withdrawn_ms(key)
            if end_ms == NEVER_MS and len(users) <= uses:
                continue
            certified = [peer for peer in users if peer in self.certificates]
            late: dict[PeerId, InviteState] = {
                peer: "withdrawn"
                for peer in certified
                if self.certificates[peer][0].issued_ms > end_ms and self._joined_ms(peer) > end_ms
            }
            if len(certified) > uses:
                for peer in sorted(certified, key=lambda each: (self._joined_ms(each), each))[uses:]:
                    late[peer] = "used"
            for peer, state in late.items():
                if self.may_read(peer) and self.certificates[peer][1].invite == key:
                    found[peer] = state
        return found

    def _withdrawn_ms(self, key: PeerId) -> int:
        """Return when an invitation was first withdrawn, by the clock of the admin that caused it."""
        signer = self.invitations[key][0].signer
        ends = [each for each in self.about[key] if isinstance(each.content, InviteWithdrawal)]
        ends += [self.removals[peer][0] for peer in (signer, *self.invited[key]) if peer in self.removals]
        held = self.certificates.get(signer)
        if held is not None and held[1].grant.role is not Role.ADMIN:
            ends.append(held[0])
        return min((each.issued_ms for each in ends), default=NEVER_MS)

    def _joined_ms(self, peer: PeerId) -> int:
        return min(each.issued_ms for each in self.about[peer] if isinstance(each.content, MemberCertificate))

    def bearers(self) -> dict[PeerId, PeerId]:
        """Return the peers that wait for a certificate for their claim, each with the key of its invitation."""
        found: dict[PeerId, PeerId] = {}
        for key, claimants in self._claimants.items():
            users, waiting = self.invited[key], list(claimants)
            if waiting and not self._is_withdrawn(key):
                room = self.invitations[key][1].uses - (len(users) - len(waiting))
                found.update(dict.fromkeys(waiting[: max(0, room)], key))
        return found

    def listed(self) -> dict[PeerId, ListedMember]:
        """Return the members, expired or not, in the order in which they get a disputed name."""
        held = sorted(self.certificates.values(), key=lambda pair: (pair[0].issued_ms, pair[0].id))
        found = {each.peer: self._certified(each.peer) for _, each in held if each.peer not in self.removals}
        return found | {peer: self._bearer(key) for peer, key in self.bearers().items()}

    def joined(self, start: int) -> dict[PeerId, ListedMember]:
        """Return the members that `joins` adds, from this index on."""
        peers = ((peer, entry.signer) for entry in self.joins[start:] if (peer := entry.subject))
        return {peer: self._certified(peer) if peer in self.certificates else self._bearer(key) for peer, key in peers}

    def _certified(self, peer: PeerId) -> ListedMember:
        entry, held = self.certificates[peer]
        renewals = [each.not_after_ms for _, each in self.envelopes.values() if peer in each.sealed]
        not_after_ms = max(held.not_after_ms, self.renewed_until_ms if self.is_excerpt else 0, *renewals)
        # A later start would only lock out the members that a signer with a fast clock has certified.
        return ListedMember(held.grant, entry.signer, min(held.not_before_ms, CLOCK_SET_MS), not_after_ms)

    def _bearer(self, key: PeerId) -> ListedMember:
        entry, invitation = self.invitations[key]
        return ListedMember(invitation.grant, entry.signer, 0, invitation.expires_ms)

    # Changes

    def add(self, entry: LedgerEntry, now_ms: int) -> EntryOutcome:
        """Take an entry from anywhere: cheap checks first, the signatures last."""
        if entry.id in self.entries:
            return "known"
        if not self._is_entitled(entry):
            return "unentitled"
        content = entry.content
        # The limit rises over time, so a thief cannot use up the last number.
        if isinstance(content, RealmEpoch | MemberCertificate) and content.number > max(now_ms, CLOCK_SET_MS):
            return "number"
        if not isinstance(content, RealmEpoch | EpochEnvelopes) and self.fill >= self._fill_max(entry):
            return "full"
        if not entry.has_valid_signatures(self.realm_id):
            return "forged"
        if not self._append(entry):
            return "unentitled"
        if len(self.epochs) > 2 * EPOCHS_MAX or len(self.envelopes) > 3 * ENVELOPES_MAX:
            self.prune()
        return "added"

    def restore(self, entries: Iterable[LedgerEntry]) -> None:
        """Take entries whose signatures this node has checked before."""
        for entry in entries:
            if entry.id not in self.entries and self._is_entitled(entry):
                self._append(entry)

    def reduce_to(self, entries: Iterable[LedgerEntry]) -> None:
        """Keep only these of the entries."""
        kept = list(entries)
        self._clear()
        self.restore(kept)

    def prune(self) -> None:
        """Drop old epochs and envelopes."""
        kept = [self.current_epoch(), *self.outlasting()]
        for rank, epoch in enumerate(self.ranked_epochs()):
            if epoch not in kept and rank >= ENVELOPES_MAX and epoch in self.envelopes:
                self._drop(self.envelopes.pop(epoch)[0].id)
            if epoch not in kept and rank >= EPOCHS_MAX:
                del self.epochs[epoch]
                self._drop(epoch)

    def _drop(self, entry_id: bytes) -> None:
        self.size_bytes -= len(self.entries.pop(entry_id).body)
        del self.positions[entry_id]
        self._revise()

    def _is_join(self, entry: LedgerEntry) -> bool:
        """Whether a new entry adds a member, and changes nothing about any other."""
        content = entry.content
        if self.is_excerpt or entry.has_extensions:
            return False
        if isinstance(content, InviteClaim):
            is_plain = not self.invitations[entry.signer][1].grant.name and not self._is_withdrawn(entry.signer)
            return is_plain and content.peer not in self.about
        if not isinstance(content, MemberCertificate) or content.invite is None or content.number > 1:
            return False
        peer, users, invitation = content.peer, self.invited[content.invite], self.invitations[content.invite][1]
        return (
            all(each.signer == content.invite for each in self.about.get(peer, ()))
            and len(users) + (peer not in users) <= invitation.uses
            and content.grant == MemberGrant(content.grant.name, invitation.grant.role, invitation.grant.rights)
            and content.grant.name not in self.named
            and not invitation.grant.name
            and not any(peer in each.sealed for _, each in self.envelopes.values())
        )

    def _fill_max(self, entry: LedgerEntry) -> float:
        if isinstance(entry.content, Charter) or entry.signer in self._authorities:
            return AUTHORITY_RESERVE
        return 1.0 if isinstance(entry.content, MemberCertificate | Invitation | InviteClaim) else RESERVE

    def _is_entitled(self, entry: LedgerEntry) -> bool:
        content, signer = entry.content, entry.signer
        if isinstance(content, Charter):
            return self._follows(entry, content)
        if isinstance(content, InviteClaim):
            if signer not in self.invitations:
                return False
            invitation, users = self.invitations[signer][1], self.invited[signer]
            # With one possible time, a key has one claim for each peer: its holder cannot fill the ledger.
            is_plain = invitation.is_bearer and entry.issued_ms == 0
            return is_plain and (content.peer in users or len(users) < invitation.uses)
        if isinstance(content, MemberCertificate) and content.invite and content.invite not in self.invitations:
            return False
        if not self.entries:
            is_own = isinstance(content, MemberCertificate) and content.peer == signer
            return self.charter_id is None and is_own and self._admin_may_sign(entry)
        is_kept = entry.id in self._kept.get(signer, ())
        if signer in self._authorities:
            return (is_kept or self.is_authority(signer)) and isinstance(content, MemberCertificate | MemberRemoval)
        return signer in self.admins and (is_kept or self.is_admin(signer)) and self._admin_may_sign(entry)

    def _follows(self, entry: LedgerEntry, charter: Charter) -> bool:
        present = self.charter
        if present is None:
            return entry.id == self.charter_id
        approvals = sum(key in present.keys for key in entry.signatures)
        return charter.number == present.number + 1 and approvals >= present.threshold

    def _admin_may_sign(self, entry: LedgerEntry) -> bool:
        is_open = self.charter_id is None
        match entry.content:
            case MemberCertificate(peer=peer, grant=grant):
                return is_open if grant.role is Role.ADMIN else peer != entry.signer
            case MemberRemoval(peer=peer):
                return peer != entry.signer and not self.is_appointed(peer)
            case Invitation(key=key, grant=grant):
                return key not in self.invitations and (is_open or grant.role is not Role.ADMIN)
            case EpochEnvelopes(epoch=epoch):
                is_first = epoch in self.epochs and epoch not in self.envelopes
                return is_first and self.entries[epoch].signer == entry.signer
            case _:
                return True

    def _append(self, entry: LedgerEntry) -> bool:
        """Add an entitled entry and drop what it makes void. False, and no change, when it makes itself void."""
        void = dict.fromkeys(self._index(entry))
        if not void:
            return True
        before, certificates = list(self.entries.values()), self.certificates
        self.reduce_to(each for each in before if each.id not in void)
        if entry.id not in self.entries:
            self.reduce_to(before[:-1])
            return False
        for peer, (counting, certificate) in self.certificates.items():
            if allows_more(certificate.grant, certificates[peer][1].grant):
                self._regained[peer] = counting.id
        return True

    def _index(self, entry: LedgerEntry) -> list[bytes]:
        """Add an entry to the indexes; return the ids of the entries that it makes void."""
        content = entry.content
        if self._is_join(entry):
            self.joins.append(entry)
            self.version, self._summary = self.version + 1, None
        else:
            self._revise()
        if not self.entries or isinstance(content, Charter):
            self.roots.append(entry.id)
        self.entries[entry.id], self.positions[entry.id] = entry, self.version
        self.size_bytes += len(entry.body)
        if (subject := entry.subject) is not None:
            self.about.setdefault(subject, []).append(entry)
        match content:
            case Charter():
                dropped = [key for key in (self.charter.keys if self.charter else ()) if key not in content.keys]
                self.charter = content
                self._authorities.update(dict.fromkeys(content.keys))
                self._exclusions[entry.id] = None
                return [void for key in dropped for void in self._end_signer(key, content.kept)]
            case MemberCertificate():
                return self._index_certificate(entry, content)
            case MemberRemoval():
                self.removals.setdefault(content.peer, (entry, content))
                self._exclusions[key_bytes(content.peer)] = None
                return self._end_admin(entry, content.peer, content.kept)
            case Invitation():
                self.invitations[content.key] = (entry, content)
                self.invited[content.key] = {}
            case InviteWithdrawal():
                self._withdrawn[content.key] = None
                self._exclusions[entry.id] = None
            case InviteClaim():
                self.invited[entry.signer][content.peer] = None
                if content.peer not in self.certificates:
                    self._claimants.setdefault(entry.signer, {})[content.peer] = None
            case RealmEpoch():
                self.epochs[entry.id] = content
            case EpochEnvelopes():
                self.envelopes[content.epoch] = (entry, content)
        return []

    def _index_certificate(self, entry: LedgerEntry, certificate: MemberCertificate) -> list[bytes]:
        peer = certificate.peer
        held = self.certificates.setdefault(peer, (entry, certificate))
        if held[0] is not entry:
            if peer not in self.histories:
                self.histories[peer] = CertificateHistory()
                self.histories[peer].add(self._rank(*held), *held)
            self.histories[peer].add(self._rank(entry, certificate), entry, certificate)
            self.certificates[peer] = self.histories[peer].counting
        for claimants in self._claimants.values():
            claimants.pop(peer, None)
        if (name := certificate.grant.name) and peer not in self.named.setdefault(name, []):
            self.named[name].append(peer)
        if certificate.invite is not None:
            self.invited[certificate.invite][peer] = None
        if certificate.number > 1:
            self._exclusions[entry.id] = None
        void: list[bytes] = []
        if certificate.grant.role is Role.ADMIN:
            self.admins[peer] = None
        else:
            void += self._end_admin(entry, peer, certificate.kept)
        if entry.signer in self._authorities and peer in self.removals:
            # A node that had this certificate first has refused these removals.
            void += [each.id for each in self._removals_of(peer) if each.signer not in self._authorities]
        return void

    def _rank(self, entry: LedgerEntry, certificate: MemberCertificate) -> CertificateRank:
        return entry.signer in self._authorities, certificate.number, entry.issued_ms, entry.id

    def _end_admin(self, entry: LedgerEntry, peer: PeerId, kept: tuple[bytes, ...]) -> list[bytes]:
        has_power = self.charter_id is None or entry.signer in self._authorities
        return self._end_signer(peer, kept) if has_power and peer in self.admins else []

    def _end_signer(self, signer: PeerId, kept: tuple[bytes, ...]) -> list[bytes]:
        all_kept = self._kept.setdefault(signer, {})
        all_kept.update(dict.fromkeys(kept))
        return [each for each in self.signed_by(signer) if each not in all_kept]


def _digest(items: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b"".join(sorted(items))).digest()
