"""The questions that the features of a node ask about members and keys. Each takes a lookup or a few hashes."""

import math
from collections.abc import Callable
from typing import Final

from dep2p.calls.credentials import Realm
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.entries import NEVER_MS, REPLACED, LedgerEntry, MemberCertificate, MemberRemoval
from dep2p.protocols.realm.ledger.epoch_keys import ContentKey, EpochKey
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind, RightSet, denial_text
from dep2p.protocols.rights.roles import Role
from dep2p.types import PeerId

_SAME_CLOCK_MS: Final = 2_000
"""A smaller offset may be only the delay of the network."""


class LedgerStanding:
    """The part of `Membership` about roles, rights, names and content keys."""

    admission: AdmissionService

    def __init__(self, core: RealmAdmission, realm: Realm, own: PeerId) -> None:
        self._own = own
        self._core = core
        self._first_key = EpochKey.first(realm.psk)
        self._first_key_id = self._first_key.id if realm.charter_id is None else None

    @property
    def has_ledger(self) -> bool:
        """False for an open realm before its first rotation: every holder of its secret is a member."""
        return self._core.has_ledger

    @property
    def is_refused(self) -> bool:
        """Whether members have answered, and none admits this node."""
        return self._core.is_refused

    @property
    def certificate_end_s(self) -> float:
        """The Unix time at which this node's membership ends: 0 when it is not listed, infinite if it never does."""
        listed = self._core.roster.listed.get(self._own)
        if listed is None:
            return 0.0 if self.has_ledger else math.inf
        return math.inf if listed.not_after_ms == NEVER_MS else listed.not_after_ms / 1000

    def rights_of(self, peer: PeerId) -> RightSet | None:
        """Return the rights of a member, or of this node; None for a peer that is removed, expired or unknown.

        In a realm without a ledger every peer id has all rights: there the handshake alone keeps others out.
        """
        return self._core.roster.rights_of(peer) if self._core.has_ledger else ALL_RIGHTS

    def had_right(self, peer: PeerId, kind: RightKind, name: str, at_s: float) -> bool:
        """Whether a certificate gave the peer a right, and no removal or other certificate had ended it by a Unix time.

        The time is on this node's clock, and must come from a witness: the peer itself can sign any date.
        """
        if self.was_removed(peer, at_s):
            return False
        entries, is_earlier = self._core.ledger.about.get(peer, ()), self._earlier_than(at_s)
        held = [(each, each.content) for each in entries if isinstance(each.content, MemberCertificate)]
        least = max((each.number for entry, each in held if is_earlier(entry)), default=0)
        return any(
            each.number >= least and each.grant.rights.for_name(each.grant.name).allows(kind, name) for _, each in held
        )

    def was_removed(self, peer: PeerId, at_s: float) -> bool:
        """Whether an admin had removed the peer by a Unix time; see `had_right`."""
        removals = [each for each in self._core.ledger.about.get(peer, ()) if isinstance(each.content, MemberRemoval)]
        return bool(removals) and any(map(self._earlier_than(at_s), removals))

    def is_removed_unlisted(self, peer: PeerId) -> bool:
        """Whether the ledger has nothing about the peer but its removal, as after a first rotation that left it out."""
        entries = self._core.ledger.about.get(peer, ())
        return bool(entries) and all(isinstance(each.content, MemberRemoval) for each in entries)

    def predates_ledger(self, peer: PeerId, at_s: float) -> bool:
        """Whether the realm's secret still gave the peer all rights at a Unix time; see `had_right`.

        That is so in an open realm before its first rotation. Two members that were out of contact can each make one,
        and this node's first entry may be of the later, so the peer's own certificates and removals end that time too.
        """
        ledger = self._core.ledger
        if ledger.charter_id is not None or not ledger.roots:
            return False
        ends = [ledger.entries[each] for each in ledger.roots]
        ends += [
            each for each in ledger.about.get(peer, ()) if isinstance(each.content, MemberCertificate | MemberRemoval)
        ]
        return not any(map(self._earlier_than(at_s), ends))

    def _earlier_than(self, at_s: float) -> Callable[[LedgerEntry], bool]:
        """Return a test of whether an entry was signed before a Unix time of this node's clock."""
        offsets = {**self._core.clock_offsets(self.admission.time()), self._own: 0}

        def is_earlier(entry: LedgerEntry) -> bool:
            # An entry is dated by its signer's clock. While the signer is away, the median clock stands for it.
            lead_ms = (
                offsets[entry.signer] if entry.signer in offsets else sorted(offsets.values())[(len(offsets) - 1) // 2]
            )
            return entry.issued_ms < int(at_s * 1_000) + (lead_ms if abs(lead_ms) > _SAME_CLOCK_MS else 0)

        return is_earlier

    def role_of(self, peer: PeerId) -> Role | None:
        """Return the role of a member; see `rights_of`."""
        grant = self._core.grant_of(peer)
        return None if grant is None else grant.role

    def name_of(self, peer: PeerId) -> str:
        """Return the name of a member; "" when it has none."""
        return self._core.roster.name_of(peer)

    def peer_named(self, name: str) -> PeerId | None:
        """Return the member that has this name."""
        return self._core.roster.names.get(name)

    def has_removed_name(self, name: str) -> bool:
        """Whether a removed member had this name."""
        return bool(self._removed_named(name))

    def predecessors(self, peer: PeerId) -> tuple[PeerId, ...]:
        """Return the removed members that had this member's name: the devices that it has replaced."""
        name = self.name_of(peer)
        return self._removed_named(name) if name else ()

    def is_replaced(self, peer: PeerId) -> bool:
        """Whether an admin has removed a member by inviting its successor."""
        removal = self._core.ledger.removals.get(peer)
        return removal is not None and removal[1].reason == REPLACED

    def _removed_named(self, name: str) -> tuple[PeerId, ...]:
        return tuple(filter(self.is_removed, self._core.ledger.holders_of(name)))

    def serving_denial(self, service: str | None) -> str | None:
        """Return why members send nothing to this node's handlers, or to its service of that name; else None."""
        rights = self.rights_of(self._own)
        if service is not None and rights is not None and not rights.allows(RightKind.SERVE, service):
            return denial_text("this node", RightKind.SERVE, service)
        return "this node was removed from the realm" if self.is_removed(self._own) else None

    def had_right_until_removal(self, peer: PeerId, kind: RightKind, name: str) -> bool:
        """Whether the last certificate of a removed member gave it a right."""
        if (last := self._core.ledger.certificates.get(peer)) is None:
            return False
        grant = last[1].grant
        return grant.rights.for_name(grant.name).allows(kind, name)

    def lapsed_rights_of(self, peer: PeerId) -> RightSet | None:
        """Return the rights that a renewal will give back to a member whose certificate has expired; else None.

        A node that is cut off for long sees every certificate expire, and must still keep messages for their holders.
        """
        roster = self._core.roster
        if peer in roster.valid or peer not in roster.listed or peer not in self._core.ledger.certificates:
            return None
        grant = roster.listed[peer].grant
        return grant.rights.for_name(grant.name)

    def is_removed(self, peer: PeerId) -> bool:
        """Whether an admin has removed the peer."""
        return peer in self._core.ledger.removals

    def removed(self) -> list[PeerId]:
        """Return the peers that admins have removed."""
        return list(self._core.ledger.removals)

    def is_in_audience(self, audience: Role) -> bool:
        """Whether this node's role gets the keys of the audience; also true while it has no role."""
        role = self.role_of(self._own)
        return role is None or audience in role.audiences

    def sealing_key(self, audience: Role) -> ContentKey | None:
        """Return the key that seals content now; None when this node lacks it, or no epoch covers all removals."""
        key = self._core.current_key if self._core.has_ledger else self._first_key
        return None if key is None else key.content_key(audience)

    def opening_key(self, key_id: bytes, audience: Role) -> ContentKey | None:
        """Return the key of content that was sealed in one of the last 1,024 epochs; None when this node lacks it."""
        key = self._first_key if key_id == self._first_key_id else self._core.keyring.keys.get(key_id)
        return None if key is None else key.content_key(audience)
