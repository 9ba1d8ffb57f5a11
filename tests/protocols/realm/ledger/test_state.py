"""Entries and messages that a hostile signer or peer can make."""

from dataclasses import replace

import cbor2
import pytest

from dep2p.errors import GovernanceError, ProtocolError
from dep2p.identity import Identity, peer_id_from_public_key
from dep2p.protocols.realm.ledger import keyring, state
from dep2p.protocols.realm.ledger.effects import LinkBroken
from dep2p.protocols.realm.ledger.entries import (
    NEVER_MS,
    EntryContent,
    Invitation,
    InviteClaim,
    MemberCertificate,
    MemberGrant,
    MemberRemoval,
    RealmEpoch,
    countersign,
    decode_entry,
    sign_entry,
)
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey, open_key, seal_key
from dep2p.protocols.realm.ledger.messages import (
    LedgerClaim,
    LedgerDone,
    LedgerEntries,
    LedgerHave,
    LedgerKeys,
    LedgerSummary,
    LedgerVerdict,
    LedgerWantKeys,
)
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, LedgerSigner, checked_charter
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.roles import Role
from dep2p.types import RealmId
from tests.protocols.realm.ledger.world import AUTHORITY, WALL_MS, World, identity, peer

MEMBER = MemberGrant("", Role.MEMBER, Role.MEMBER.rights)


def founded(*, is_governed: bool = True) -> World:
    """Admins 0 and 1, member 2, relay 3, outsiders 4 and 5. All members have the ledger, and no link."""
    world = World(6, is_governed=is_governed)

    def found(signer: LedgerSigner) -> None:
        signer.remove([], "", first=[] if is_governed else [peer(0)])
        for node, role in enumerate((Role.ADMIN, Role.MEMBER, Role.RELAY), 1):
            signer.admit(peer(node), MemberTerms(role=role), authority=AUTHORITY)

    world.act(0, found)
    meet(world, 0, 1, 2, 3)
    return world


def meet(world: World, first: int, *others: int) -> bool:
    links = [world.connect(first, other) for other in others]
    world.calm()
    are_admitted = all(map(world.is_admitted, links))
    for link in links:
        world.cut(link)
    return are_admitted


@pytest.mark.parametrize(
    ("signer", "content"),
    [
        (4, MemberCertificate(peer(4), 1, ADMIN_GRANT, 0, NEVER_MS)),
        (2, MemberCertificate(peer(4), 1, MEMBER, 0, NEVER_MS)),
        (2, MemberRemoval(peer(3), 1, "")),
        (2, RealmEpoch(9, bytes(16), bytes(32))),
        (1, MemberCertificate(peer(4), 1, ADMIN_GRANT, 0, NEVER_MS)),
        (1, MemberCertificate(peer(0), 9, MEMBER, 0, NEVER_MS)),
        (1, MemberRemoval(peer(0), 1, "")),
        (1, Invitation(peer(5), ADMIN_GRANT, NEVER_MS, 1, True)),
        (1, RealmEpoch(NEVER_MS, bytes(16), bytes(32))),
        (1, replace(checked_charter([peer(1)], 1, 86_400), number=1)),
    ],
)
def test_a_signer_gets_no_more_than_its_role(signer: int, content: EntryContent) -> None:
    world = founded()
    ledger = world.nodes[3].ledger
    before = (ledger.listed(), ledger.ranked_epochs(), ledger.charter, dict(ledger.invitations))
    ledger.add(world.entry(content, identity(signer)), WALL_MS)
    assert (ledger.listed(), ledger.ranked_epochs(), ledger.charter, ledger.invitations) == before


def test_an_entry_has_one_encoding_and_holds_in_one_realm() -> None:
    entry = sign_entry(MemberRemoval(peer(2), 1, ""), WALL_MS, RealmId("0" * 64), [identity(0)])
    assert founded().nodes[1].ledger.add(entry, WALL_MS) == "forged"
    body, signature = cbor2.loads(entry.encoded)
    longer = cbor2.dumps([*cbor2.loads(body), 0])
    assert decode_entry(cbor2.dumps([longer, signature])).id != entry.id
    assert not decode_entry(cbor2.dumps([longer, signature])).has_valid_signatures(RealmId("0" * 64))
    for parts in ([body, signature * 2], [body, b""], [body[:1] + b"\x18" + body[1:], signature]):
        with pytest.raises(ProtocolError):
            decode_entry(cbor2.dumps(parts))


def test_a_replaced_key_of_the_authority_keeps_its_past_and_gets_no_future() -> None:
    world = founded()
    draft = world.nodes[0].signer(world.time(0)).propose([peer(50)], 1, None)
    world.act(0, lambda signer: signer.enact(countersign(draft, world.keys.realm_id, [AUTHORITY])))
    world.act(2, lambda signer: signer.admit(peer(4), MemberTerms(role=Role.ADMIN), authority=AUTHORITY))
    assert meet(world, 2, 4)
    world.act(4, lambda signer: signer.admit(peer(5), MemberTerms()))
    assert meet(world, 2, 4, 5) and meet(world, 2, 0)
    assert set(world.nodes[2].roster.valid) == {*map(peer, range(4))}


def test_the_authority_brings_back_a_member_that_a_thief_has_removed() -> None:
    world = founded()
    world.act(1, lambda signer: signer.remove([peer(2)], ""))
    assert not meet(world, 1, 0, 2, 3)
    world.act(0, lambda signer: signer.remove([peer(1)], "", authority=AUTHORITY))
    with pytest.raises(GovernanceError, match="for good"):
        world.act(0, lambda signer: signer.admit(peer(2), MemberTerms()))
    world.act(0, lambda signer: signer.admit(peer(2), MemberTerms(), authority=AUTHORITY))
    assert meet(world, 0, 2, 3) and meet(world, 2, 3)


def test_admins_of_an_open_realm_that_remove_each_other_split_it_and_neither_gets_back_in() -> None:
    world = founded(is_governed=False)
    world.act(0, lambda signer: signer.remove([peer(1)], ""))
    world.act(1, lambda signer: signer.remove([peer(0)], ""))
    assert meet(world, 0, 2) and meet(world, 1, 3)
    link = world.connect(2, 3)
    world.calm()
    assert world.nodes[2].disagreeing(world.now + 60) == [peer(3)]
    world.cut(link)
    assert not meet(world, 1, 2) and not meet(world, 0, 3)


def test_a_former_member_cannot_give_a_newcomer_a_ledger_of_its_own() -> None:
    world = founded(is_governed=False)
    world.act(0, lambda signer: signer.remove([peer(1)], ""))
    world.act(0, lambda signer: world.nodes[4].present(signer.invite(InviteTerms()), world.time(4)))
    world.act(1, lambda signer: signer.admit(peer(4), MemberTerms()))
    assert not meet(world, 1, 4) and not world.nodes[4].ledger.entries
    assert meet(world, 0, 4)


def test_a_claim_is_worth_nothing_to_the_peer_that_sees_it() -> None:
    world = founded()
    ticket = world.nodes[0].signer(world.time(0)).invite(InviteTerms())
    claim = sign_entry(InviteClaim(peer(4)), 0, world.keys.realm_id, [Identity(ticket.seed)])
    effects = world.nodes[0].received(world.connect(0, 5), LedgerClaim(claim.encoded), world.time(0))
    assert isinstance(effects[0], LinkBroken) and not world.nodes[0].grant_of(peer(5))


def test_a_peer_with_the_secret_alone_gets_no_entry_and_no_key_whatever_it_says() -> None:
    world = founded()
    core, link = world.nodes[0], world.connect(0, 4)
    world.calm()
    wanted = LedgerWantKeys(tuple(core.keyring.keys))
    world.wires[link].waiting[0] += [LedgerSummary(core.ledger.summary), LedgerVerdict(""), LedgerHave(()), wanted]
    for _ in range(4):
        world.deliver(link, 0)
    assert list(world.wires[link].waiting[4]) == [LedgerDone()] and not core.admits(link)


def test_each_role_gets_its_own_secret_by_envelope_and_by_hand_and_no_planted_one() -> None:
    world = founded()
    world.act(0, LedgerSigner.rotate)
    meet(world, 0, 1, 2, 3)
    world.nodes[3].received(world.connect(2, 3), LedgerKeys((EpochKey(3, bytes(32)),)), world.time(3))
    levels = [[key.level for key in core.keyring.keys.values()] for core in world.nodes[1:4]]
    assert levels == [[3, 3], [2, 2], [0, 0]]


def test_a_promoted_member_gets_old_keys_at_its_new_level_through_a_link_that_is_open() -> None:
    world = founded()
    world.connect(0, 3)
    world.calm()
    world.act(0, lambda signer: signer.admit(peer(3), MemberTerms(role=Role.MEMBER)))
    world.calm()
    assert [key.level for key in world.nodes[3].keyring.keys.values()] == [2, 2]


def test_an_envelope_opens_for_one_member_in_one_epoch() -> None:
    key, realm = EpochKey(2, bytes(32)), RealmId("0" * 64)
    sealed = seal_key(key, realm, b"a", peer(1))
    assert sealed and open_key(sealed, realm, b"a", key.id, identity(1)) == key
    assert open_key(sealed, realm, b"b", key.id, identity(1)) is None
    assert open_key(sealed, realm, b"a", key.id, identity(2)) is None
    assert open_key(sealed, realm, b"a", bytes(16), identity(1)) is None
    assert open_key(bytes(80), realm, b"a", key.id, identity(1)) is None
    assert seal_key(key, realm, b"a", peer_id_from_public_key(bytes(32))) is None


def test_a_name_that_two_admins_gave_belongs_to_the_earlier_member_everywhere() -> None:
    world = founded()
    world.act(1, lambda signer: signer.admit(peer(3), MemberTerms(name="laptop")))
    world.wait(1)
    world.act(0, lambda signer: signer.admit(peer(2), MemberTerms(name="laptop")))
    meet(world, 0, 1)
    assert world.nodes[0].roster.names == world.nodes[1].roster.names == {"laptop": peer(3)}


def test_a_full_ledger_still_loses_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    world = founded()
    monkeypatch.setattr(state, "ENTRIES_MAX", 5)
    with pytest.raises(GovernanceError, match="full"):
        world.act(0, lambda signer: signer.invite(InviteTerms()))
    world.act(0, lambda signer: signer.remove([peer(2)], ""))
    assert meet(world, 0, 1) and not meet(world, 1, 2) and world.nodes[1].keyring.current


def test_daily_epochs_renew_a_member_that_is_away_and_old_ones_are_pruned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "EPOCHS_MAX", 5)
    world = founded()
    for _ in range(20):
        world.wait(86_400)
        meet(world, 0, 1)
    assert not world.nodes[2].grant_of(peer(2))
    assert meet(world, 0, 2) and meet(world, 2, 3)
    ledger = world.nodes[3].ledger
    assert (len(ledger.epochs), len(ledger.envelopes), ledger.summary) == (5, 3, world.nodes[0].ledger.summary)


def test_a_machine_that_has_slept_does_not_take_its_dead_links_for_news() -> None:
    world = founded()
    world.connect(2, 0)
    world.connect(2, 1)
    world.calm()
    world.skews_ms[2] += 3_600_000
    link = world.connect(2, 3)
    world.flush()
    assert not world.nodes[2].admits(link)
    world.calm()
    assert world.is_admitted(link)


def test_a_thief_cannot_make_the_witnesses_of_a_node_that_returns_nor_lower_their_number() -> None:
    world = founded()
    for invented in (4, 5):
        world.nodes[1].signer(world.time(1)).admit(peer(invented), MemberTerms())
    world.act(1, lambda signer: signer.remove([peer(3)], ""))
    assert meet(world, 1, 4, 5)
    links = [world.connect(2, other) for other in (1, 4, 5)]
    world.flush()
    assert not any(map(world.nodes[2].admits, links))


def test_a_flood_of_epochs_does_not_take_the_keys_of_old_content(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "EPOCHS_MAX", 3)
    monkeypatch.setattr(keyring, "KEYS_MAX", 6)
    world = founded()
    old = set(world.nodes[2].keyring.keys)
    world.connect(1, 2)
    for _ in range(12):
        world.act(1, LedgerSigner.rotate)
        world.calm()
    held = world.nodes[2].keyring
    assert old < set(held.keys) and len(held.keys) == 6 and held.current


def test_epochs_go_on_after_a_thief_has_filled_the_ledger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "ENTRIES_MAX", 16)
    world = founded()
    with pytest.raises(GovernanceError, match="full"):
        world.act(1, lambda signer: signer.remove([*map(peer, range(10, 40))], ""))
    meet(world, 1, 0)
    world.act(0, lambda signer: signer.remove([peer(1)], "", authority=AUTHORITY))
    assert meet(world, 0, 2) and world.nodes[2].keyring.current and not world.nodes[2].grant_of(peer(1))


def test_the_holder_of_a_dead_invite_puts_no_claim_into_the_ledger() -> None:
    world = founded()
    ticket = world.nodes[0].signer(world.time(0)).invite(InviteTerms(uses=9, is_bearer=True, expires_in_s=1))
    world.wait(5)
    claim = sign_entry(InviteClaim(peer(4)), 0, world.keys.realm_id, [Identity(ticket.seed)])
    link = world.connect(0, 4)
    world.wires[link].waiting[0] += [LedgerEntries((claim.encoded,)), LedgerClaim(claim.encoded)]
    world.calm()
    assert claim.id not in world.nodes[0].ledger.entries and not world.nodes[0].admits(link)


def test_new_terms_of_an_admin_from_a_backup_outrank_those_that_it_has_forgotten() -> None:
    world = founded()
    for _ in range(2):  # admin 1 stands for the time after the backup, which admin 0 knows nothing of
        world.act(1, lambda signer: signer.admit(peer(2), MemberTerms(role=Role.MEMBER)))
    world.wait(5.0)
    world.act(0, lambda signer: signer.admit(peer(2), MemberTerms(role=Role.READER)))
    world.connect(0, 1)
    world.calm()
    assert [world.nodes[each].ledger.certificates[peer(2)][1].grant.role for each in (0, 1)] == [Role.READER] * 2


def test_an_excerpt_has_no_current_epoch_once_its_signer_is_removed() -> None:
    world = founded()
    ledger = world.nodes[2].ledger
    ledger.is_excerpt = True
    epoch = ledger.current_epoch()
    ledger.restore([world.entry(MemberRemoval(peer(0), 1, "", tuple(ledger.signed_by(peer(0)))), AUTHORITY)])
    assert epoch in ledger.epochs and ledger.current_epoch() is None
