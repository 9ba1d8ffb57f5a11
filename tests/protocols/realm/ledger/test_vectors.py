"""The vectors in docs/spec/realm.md §13 are what this implementation says."""

from dataclasses import replace

from dep2p.identity import Identity
from dep2p.protocols.realm.ledger import entries, messages
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate, MemberGrant, sign_entry
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey, open_key
from dep2p.protocols.realm.ledger.signer import InviteTicket
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import AUDIENCES, Role
from tests.protocols.realm.ledger.vectors_setup import (
    AUTHORITY,
    CHARTER,
    DAY_MS,
    INVITE,
    KEY,
    NEXT,
    REALM,
    SPEC,
    A,
    B,
    C,
    T,
    in_spec,
)


def vectors(envelope: bytes) -> dict[str, bytes]:
    """``envelope`` comes from outside, since HPKE seals with a random key."""
    ledger = RealmLedger(REALM.realm_id, CHARTER.id)
    assert ledger.add(CHARTER, T) == "added"
    made = {"charter": CHARTER.encoded, "charter_id": CHARTER.id, "realm_id": bytes.fromhex(REALM.realm_id)}

    def add(name: str, content: entries.EntryContent, signer: Identity, issued_ms: int = T) -> bytes:
        entry = sign_entry(content, issued_ms, REALM.realm_id, [signer])
        assert ledger.add(entry, T) == "added"
        made.update({name: entry.encoded, f"{name}_id": entry.id})
        return entry.id

    made["auth_key"] = REALM.keys.auth_key
    admin = MemberGrant("desk", Role.ADMIN, RightSet(["publish", "subscribe"]))
    reader = MemberGrant("laptop", Role.READER, RightSet(["subscribe:news.>"]))
    kept = add("admin", MemberCertificate(A.peer_id, 1, admin, 0, NEVER_MS), AUTHORITY)
    add("invitation", entries.Invitation(INVITE.peer_id, reader, T + DAY_MS, 1, True), A)
    add("claim", entries.InviteClaim(B.peer_id), INVITE, 0)
    add("certificate", MemberCertificate(B.peer_id, 1, reader, T - 3_600_000, T + 14 * DAY_MS, INVITE.peer_id), A)
    add("withdrawal", entries.InviteWithdrawal(INVITE.peer_id), A)
    add("removal", entries.MemberRemoval(C.peer_id, 1, "stolen"), A)
    add("successor", entries.Charter(1, (NEXT.peer_id,), 1, 14 * DAY_MS, (kept,)), AUTHORITY)
    made |= {"exclusions": ledger.exclusions, "key_id": KEY.id, "record_key": KEY.member_key}
    made |= {f"secret_{level}": KEY.at(level).secret for level in (2, 1, 0)}
    made |= {f"content_{role}": key.secret for role in AUDIENCES if (key := KEY.content_key(role))}
    made["first_secret_3"] = EpochKey.first(REALM.psk).secret
    epoch = add("epoch", entries.RealmEpoch(1, KEY.id, ledger.exclusions), A)
    made["envelope"] = envelope
    add("envelopes", entries.EpochEnvelopes(epoch, T + 15 * DAY_MS, {B.peer_id: envelope}), A)
    assert ledger.current_epoch() == epoch and ledger.listed()[B.peer_id].not_after_ms == T + 15 * DAY_MS
    frames: dict[str, messages.LedgerMessage] = {
        "SUMMARY": messages.LedgerSummary(ledger.summary),
        "HAVE": messages.LedgerHave((CHARTER.id,)),
        "ENTRIES": messages.LedgerEntries((CHARTER.encoded,)),
        "DONE": messages.LedgerDone(),
        "CLAIM": messages.LedgerClaim(made["claim"]),
        "WANT_KEYS": messages.LedgerWantKeys((KEY.id,)),
        "KEYS": messages.LedgerKeys((KEY.at(1),)),
        "VERDICT": messages.LedgerVerdict(""),
    }
    return made | {name: messages.encode_ledger(message) for name, message in frames.items()}


def invite_line(invitation: bytes) -> str:
    return replace(REALM, ticket=InviteTicket(INVITE.private_seed, invitation)).invite()


def test_the_spec_has_these_vectors_and_no_others() -> None:
    spec = in_spec()
    assert vectors(spec["envelope"]) == spec
    assert open_key(spec["envelope"], REALM.realm_id, spec["epoch_id"], KEY.id, B) == KEY.at(1)
    assert invite_line(spec["invitation_id"]) in "".join(SPEC.read_text("utf-8").split())
