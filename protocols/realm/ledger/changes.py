"""Which changes of one member's certificate were made without knowledge of each other (docs/spec/realm.md §9.4). Pure.

A change lists the certificates that it replaces in its table *kept*. The changes that no other one replaces are
the heads. Two heads are concurrent, and the member gets only what both allow.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from typing import Final

from dep2p.protocols.realm.ledger.entries import ID_BYTES, LedgerEntry, MemberCertificate, MemberGrant
from dep2p.protocols.rights.roles import lesser_role

LISTS_REPLACED: Final = bytes(ID_BYTES)
"""The mark, in *kept*, of a change that lists what it replaces. Any other replaces all certificates of a lower rank."""
IS_MERGE: Final = b"\x01" * ID_BYTES
"""The mark of a change in which a node of 0.7.0 or earlier has restated a conflict's result. The conflict stays."""
HEADS_MAX: Final = 16

CertificateRank = tuple[bool, int, int, bytes]
"""Whether the authority has signed, number, time of signing, id."""


class CertificateHistory:
    """The certificates of one peer. The result does not depend on the order in which they are added."""

    def __init__(self) -> None:
        self._heads: dict[CertificateRank, tuple[LedgerEntry, MemberCertificate]] = {}
        """The highest rank first."""
        self._replaced: dict[tuple[bool, bytes], None] = {}
        self._floor: CertificateRank | None = None

    def add(self, rank: CertificateRank, entry: LedgerEntry, certificate: MemberCertificate) -> None:
        """Take one more certificate."""
        if LISTS_REPLACED in certificate.kept:
            self._replaced.update(dict.fromkeys((rank[0], each) for each in certificate.kept))
        else:
            self._floor = max(rank, self._floor or rank)
        held = {**self._heads, rank: (entry, certificate)}
        top, *others = sorted(held, reverse=True)
        rivals = [each for each in others if each[0] == top[0] and self._is_open_change(each)]
        self._heads = {each: held[each] for each in [top, *rivals][:HEADS_MAX]}

    def _is_open_change(self, rank: CertificateRank) -> bool:
        is_authority, number, _, entry_id = rank
        return number > 1 and rank >= (self._floor or rank) and (is_authority, entry_id) not in self._replaced

    @property
    def heads(self) -> Sequence[tuple[LedgerEntry, MemberCertificate]]:
        """The certificates that no other replaces, the highest rank first."""
        return list(self._heads.values())

    @property
    def counting(self) -> tuple[LedgerEntry, MemberCertificate]:
        """The certificate of the highest rank, with the role and rights that all heads allow."""
        (entry, top), *others = self.heads
        return entry, (replace(top, grant=reduce(_lesser, (c.grant for _, c in others), top.grant)) if others else top)

    @property
    def has_conflict(self) -> bool:
        """Whether concurrent changes differ, and no operator has set the member's terms since."""
        heads = self.heads
        return any(each.grant != heads[0][1].grant or IS_MERGE in each.kept for _, each in heads)


def allows_more(grant: MemberGrant, other: MemberGrant) -> bool:
    """Whether ``grant`` has a role or a right that ``other`` does not include."""
    if grant == other:
        return False
    shared = _lesser(grant, other)
    return shared.role is not grant.role or not set(grant.rights.to_wire()) <= set(shared.rights.to_wire())


def _lesser(first: MemberGrant, second: MemberGrant) -> MemberGrant:
    return MemberGrant(first.name, lesser_role(first.role, second.role), first.rights & second.rights)
