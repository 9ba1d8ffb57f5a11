"""The ledger as operators see it."""

from collections.abc import Mapping
from typing import Final

from dep2p.control.governance import AuthoritySummary, CertifiedMember, InviteSummary, LedgerReport, RemovedMember
from dep2p.errors.outside_text import one_line
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.entries import NEVER_MS, invite_id
from dep2p.protocols.rights.right_set import uses_own_name
from dep2p.types import PeerId

_FILL_WARNED: Final = 0.8
_CONFLICTS_SHOWN: Final = 4


def ledger_report(
    core: RealmAdmission, name: str, learned_s: Mapping[PeerId, float | None], now_ms: int
) -> LedgerReport:
    """Describe the ledger of the realm ``name``."""
    ledger, roster, charter = core.ledger, core.roster, core.ledger.charter
    members = (
        CertifiedMember(
            peer=peer,
            name=roster.name_of(peer),
            role=member.grant.role.value,
            rights=tuple(member.grant.rights.to_wire()),
            admitted_by=member.signer,
            not_after_s=None if member.not_after_ms == NEVER_MS else member.not_after_ms / 1000,
            is_valid=peer in roster.valid,
            has_conflict=peer in ledger.histories and ledger.histories[peer].has_conflict,
        )
        for peer, member in roster.listed.items()
    )
    removals = (
        RemovedMember(
            peer=peer,
            name=ledger.certificates[peer][1].grant.name if peer in ledger.certificates else "",
            number=removal.number,
            reason=removal.reason,
            removed_by=entry.signer,
            removed_s=entry.issued_ms / 1000,
            learned_s=learned_s.get(peer),
        )
        for peer, (entry, removal) in ledger.removals.items()
    )
    invites = (
        InviteSummary(
            id=invite_id(key),
            state=ledger.invite_state(key, now_ms),
            name=invitation.grant.name,
            role=invitation.grant.role.value,
            expires_s=invitation.expires_ms / 1000,
            uses=invitation.uses,
            used_by=tuple(ledger.invited[key]),
            is_bearer=invitation.is_bearer,
            invited_by=entry.signer,
        )
        for key, (entry, invitation) in ledger.invitations.items()
    )
    authority = None
    if charter is not None:
        life_s = charter.certificate_life_ms / 1000
        authority = AuthoritySummary(
            number=charter.number, keys=charter.keys, threshold=charter.threshold, certificate_life_s=life_s
        )
    current = ledger.current_epoch()
    without_epoch = None if core.has_ledger else 0
    return LedgerReport(
        realm=name,
        realm_id=ledger.realm_id,
        kind="open" if ledger.charter_id is None else "governed",
        has_ledger=core.has_ledger,
        digest=ledger.summary.hex()[:16],
        epoch=without_epoch if current is None else ledger.epochs[current].number,
        epoch_since_s=None if current is None else ledger.entries[current].issued_ms / 1000,
        authority=authority,
        members=tuple(members),
        removals=tuple(removals),
        invites=tuple(invites),
        is_partial=core.leaf is not None,
    )


def ledger_problems(core: RealmAdmission, own: PeerId, now_ms: int) -> list[str]:
    """Return a sentence for each thing in the ledger that an operator has to fix."""
    ledger, listed = core.ledger, core.roster.listed.get(own)
    if own in ledger.removals:
        entry, removal = ledger.removals[own]
        reason = one_line(removal.reason) or "no reason given"
        return [f"{entry.signer} has removed this node from the realm ({reason}): `dep2p realm leave NAME` forgets it"]
    if listed is None:
        return []
    texts: list[str] = []
    if core.has_only_excerpts:
        texts.append(
            "this node has only the part of the ledger that leaves gave it, and refuses all other members: "
            "start a full member that has the ledger, and let the two connect"
        )
    left_ms = listed.not_after_ms - now_ms
    life_ms = 0 if ledger.charter is None else ledger.charter.certificate_life_ms
    if own not in core.roster.valid:
        texts.append("this node's certificate is not valid now: start an admin's node, and check this machine's clock")
    elif left_ms < life_ms / 2 or own not in ledger.certificates:
        texts.append(
            f"this node's membership expires in {left_ms / 3_600_000:.1f} h: start an admin's node to renew it"
        )
    if ledger.current_epoch() is None:
        texts.append(
            "no epoch covers all removals, so this node cannot seal messages: start an admin's node to create one"
        )
    if core.leaf is None and not ledger.is_admin(own) and ledger.lacks_exclusions():
        texts.append("a newer epoch shows that this node may lack a removal: start an admin's node, which sends it")
    conflicts = [peer for peer in ledger.conflicts() if peer == own or ledger.is_admin(own)]
    for peer in conflicts[:_CONFLICTS_SHOWN]:
        grant = ledger.certificates[peer][1].grant
        key = " --authority-key FILE" * ledger.is_appointed(peer)
        texts.append(
            f"two admins changed {core.roster.name_of(peer) or peer} at the same time, so it has only what both allow "
            f"(role {grant.role}): confirm or correct that with `dep2p realm admit {peer}{key}` on an admin's node"
        )
    if conflicts[_CONFLICTS_SHOWN:]:
        texts.append(f"{len(conflicts) - _CONFLICTS_SHOWN} more members have such a conflict: see `dep2p realm ledger`")
    texts += _regained_problems(core, own)
    texts += _late_problems(core) if ledger.is_admin(own) else []
    texts += _name_problems(core, own)
    if ledger.fill >= _FILL_WARNED:
        texts.append(f"the ledger is {ledger.fill:.0%} full, and admits no new member at 100%: plan a new realm")
    return texts


def regained_text(core: RealmAdmission, peer: PeerId) -> str:
    """Return the warning for a member of `RealmLedger.regained`."""
    role, key = core.ledger.certificates[peer][1].grant.role, " --authority-key FILE" * core.ledger.is_appointed(peer)
    return (
        f"{core.roster.name_of(peer) or peer} has its earlier rights again (role {role}), because the admin that "
        f"lowered them was overruled: confirm or correct that with `dep2p realm admit {peer}{key}` on an admin's node"
    )


def _regained_problems(core: RealmAdmission, own: PeerId) -> list[str]:
    peers = [peer for peer in core.ledger.regained() if peer == own or core.ledger.is_admin(own)]
    texts = [regained_text(core, peer) for peer in peers[:_CONFLICTS_SHOWN]]
    if peers[_CONFLICTS_SHOWN:]:
        texts.append(f"{len(peers) - _CONFLICTS_SHOWN} more members have earlier rights again: the log names them")
    return texts


def _late_problems(core: RealmAdmission) -> list[str]:
    late = list(core.ledger.late_users().items())
    texts = [
        f"{core.roster.name_of(peer) or peer} joined by an invite that was already {state}, at an admin that did not "
        f"know that: run `dep2p realm remove {peer}`, or confirm it with `dep2p realm admit {peer}`"
        for peer, state in late[:_CONFLICTS_SHOWN]
    ]
    if late[_CONFLICTS_SHOWN:]:
        texts.append(f"{len(late) - _CONFLICTS_SHOWN} more members joined by such an invite, and are named after these")
    return texts


def _name_problems(core: RealmAdmission, own: PeerId) -> list[str]:
    roster, is_admin = core.roster, core.ledger.is_admin(own)
    peers = [
        peer
        for peer, grant in roster.valid.items()
        if (not grant.name or grant.name in roster.disputed_names)
        and (is_admin or peer == own)
        and uses_own_name(grant.rights.to_wire())
    ]
    if not peers:
        return []
    more = f" (and {len(peers) - 1} more members)" if peers[1:] else ""
    remedy = f"run `dep2p realm admit {peers[-1]} --name NAME` on an admin's node"
    return [f"{peers[-1]}{more} has no name of its own, so its rights with {{name}} allow nothing: {remedy}"]
