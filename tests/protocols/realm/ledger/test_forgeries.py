"""Claims, proofs and signatures that are wrong, or that come from a member without the standing."""

from dataclasses import replace

import pytest
from msgspec import structs

from dep2p.errors import GovernanceError
from dep2p.identity import Identity
from dep2p.protocols.realm.ledger.admission import UNLISTED_ENTRY_BYTES_MAX
from dep2p.protocols.realm.ledger.effects import LinkBroken
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate, MemberRemoval
from dep2p.protocols.realm.ledger.excerpt import key_proof
from dep2p.protocols.realm.ledger.messages import (
    LedgerAnnounce,
    LedgerClaim,
    LedgerEnrol,
    LedgerEntries,
    LedgerFetch,
    LedgerKeys,
    LedgerNeed,
    LedgerProof,
)
from dep2p.protocols.realm.ledger.proposal import AuthorityProposal, proposal_of
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, CERTIFICATE_LIFE_S
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.forgeries_setup import answers, claim_of, with_wrong_signature
from tests.protocols.realm.ledger.leaves_setup import Fleet
from tests.protocols.realm.ledger.world import AUTHORITY, CHARTER, WALL_MS, World, identity, peer


@pytest.mark.parametrize("is_passed_on", [False, True])
def test_a_claim_without_the_invites_signature_admits_nobody(is_passed_on):
    fleet = Fleet()
    claim = claim_of(fleet, 5)
    forged = with_wrong_signature(claim, claim.signer).encoded
    effects = (
        answers(fleet, 0, 1, LedgerEnrol(forged, "")) if is_passed_on else answers(fleet, 0, 5, LedgerClaim(forged))
    )
    assert isinstance(effects[0], LinkBroken) and not fleet.nodes[0].grant_of(peer(5))


def test_a_member_that_is_no_admin_redeems_no_claim():
    fleet = Fleet()
    assert answers(fleet, 1, 2, LedgerEnrol(claim_of(fleet, 5).encoded, "")) == []
    assert not fleet.nodes[1].grant_of(peer(5))


@pytest.mark.parametrize("wrong", [1, 2])
def test_each_signature_of_a_proposal_is_checked(wrong):
    world = World(1, is_governed=True)
    entry = world.entry(CHARTER.content, identity(1), identity(2))
    proposal = proposal_of(world.keys.realm_id, entry)
    assert AuthorityProposal.parse(str(proposal)).encoded == proposal.encoded
    with pytest.raises(ValueError, match="not an intact proposal"):
        AuthorityProposal.parse(str(replace(proposal, encoded=with_wrong_signature(entry, peer(wrong)).encoded)))


ACTS = {
    "rotate": lambda signer, _invite: signer.rotate(),
    "withdraw": lambda signer, invite: signer.withdraw(invite),
    "invite": lambda signer, _invite: signer.invite(InviteTerms()),
    "admit": lambda signer, _invite: signer.admit(peer(5), MemberTerms()),
}


@pytest.mark.parametrize("act", ACTS)
def test_a_plain_member_is_told_that_it_is_no_admin(act):
    fleet = Fleet()
    with pytest.raises(GovernanceError, match="not an admin"):
        fleet.act(1, lambda signer: ACTS[act](signer, Identity(fleet.ticket.seed).peer_id))


@pytest.mark.parametrize(("sender", "is_answered"), [(2, True), (5, False)])
def test_only_a_member_can_fetch_or_announce_entries(sender, is_answered):
    fleet = Fleet()
    assert bool(answers(fleet, 1, sender, LedgerFetch((CHARTER.id,)))) == is_answered
    assert bool(answers(fleet, 1, sender, LedgerAnnounce((bytes(len(CHARTER.id)),)))) == is_answered


@pytest.mark.parametrize("is_true", [True, False])
def test_a_leaf_takes_entries_from_an_unknown_peer_only_after_its_proof_of_the_key(is_true):
    fleet = Fleet()
    fleet.join(3, 0)
    leaf, link = fleet.nodes[3], fleet.connect(2, 3)
    proof = key_proof(leaf.keyring.current, peer(2 if is_true else 1), peer(3))
    certificate, _content = fleet.nodes[0].ledger.certificates[peer(2)]
    for message in (LedgerProof(proof), LedgerEntries((certificate.encoded,))):
        leaf.received(link, message, fleet.time(3))
    assert (certificate.id in leaf.ledger.entries) == is_true


def cut_off(fleet, node, *, but=None):
    for link, wire in list(fleet.wires.items()):
        if node in wire.ends and but not in wire.ends:
            fleet.cut(link)


@pytest.mark.parametrize("signer", ["hub", "pretended admin", "admin"])
def test_a_leaf_takes_no_entry_that_its_hub_has_forged(signer):
    fleet = Fleet()
    link, leaf = fleet.join(3, 1), fleet.nodes[3]
    true, certificate = leaf.ledger.certificates[peer(3)]
    entry = fleet.entry(replace(certificate, number=certificate.number + 1), identity(int(signer == "hub")))
    if signer == "pretended admin":
        entry = with_wrong_signature(entry, peer(0))
    leaf.received(link, LedgerEntries((true.encoded, entry.encoded)), fleet.time(3))
    assert (entry.id in leaf.ledger.entries) == (signer == "admin")


def test_a_hub_cannot_move_a_leaf_back_to_an_older_key():
    fleet = Fleet()
    link, leaf = fleet.join(3, 1), fleet.nodes[3]
    old_key, old_entries = leaf.keyring.current, tuple(each.encoded for each in fleet.nodes[1].ledger.entries.values())
    fleet.act(0, lambda signer: signer.rotate())
    fleet.calm()
    new_key = leaf.keyring.current
    leaf.received(link, LedgerEntries(old_entries), fleet.time(3))
    fleet.wait(1)
    assert leaf.keyring.current == new_key != old_key


def behind_a_removed_hub():
    """Return a fleet whose leaf 3 reaches only hub 1, which says nothing of its removal, and their link."""
    fleet = Fleet()
    link = fleet.join(3, 1)
    cut_off(fleet, 1, but=3)
    fleet.remove(1)
    fleet.calm()
    assert fleet.nodes[3].is_admitted(link)
    return fleet, link


def test_an_honest_member_tells_a_leaf_of_the_removal_that_its_hub_has_withheld():
    fleet, link = behind_a_removed_hub()
    fleet.meet(0, 3)
    fleet.calm()
    assert not fleet.nodes[3].is_admitted(link)


def test_a_leaf_refuses_a_removed_hub_once_its_certificate_has_expired():
    fleet, link = behind_a_removed_hub()
    fleet.wait(CERTIFICATE_LIFE_S + 86_400)
    assert not fleet.nodes[3].is_admitted(link) and not fleet.nodes[3].grant_of(peer(1))


def test_a_removed_member_gets_no_later_entry_but_its_removal():
    fleet = Fleet()
    before = set(fleet.nodes[1].ledger.entries)
    fleet.remove(1)
    fleet.act(0, lambda signer: signer.admit(peer(5), MemberTerms()))
    fleet.meet(1, 2)
    fleet.calm()
    later = [each for each in fleet.nodes[1].ledger.entries.values() if each.id not in before]
    assert [(type(each.content), each.subject) for each in later] == [(MemberRemoval, peer(1))]


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_removed_admin_cannot_backdate_an_entry(is_removed):
    fleet = Fleet(is_governed=False)
    fleet.act(0, lambda signer: signer.admit(peer(1), MemberTerms(role=Role.ADMIN)))
    fleet.calm()
    backdated = fleet.entry(replace(fleet.nodes[0].ledger.certificates[peer(2)][1], peer=peer(5)), identity(1))
    if is_removed:
        fleet.remove(1)
    answers(fleet, 0, 2, LedgerEntries((backdated.encoded,)))
    assert (backdated.id in fleet.nodes[0].ledger.entries) != is_removed


def test_peers_without_a_certificate_are_not_expected_and_hear_of_no_change():
    fleet = Fleet()
    strangers = {node: fleet.meet(node, 0) for node in (5, 6)}
    fleet.calm()
    fleet.act(0, lambda signer: signer.admit(peer(7), MemberTerms()))
    fleet.act(0, lambda signer: signer.rotate())
    fleet.wait(60)
    for node, link in strangers.items():
        assert not fleet.nodes[0].is_expected(link)
        assert not fleet.wires[link].waiting[node]


def test_a_leaf_without_a_certificate_does_not_learn_which_entries_exist():
    fleet = Fleet()
    fleet.nodes[5].become_leaf()
    link, ids = fleet.connect(5, 0), (CHARTER.id, bytes(len(CHARTER.id)))
    waiting = fleet.wires[link].waiting
    while waiting[5]:
        fleet.deliver(link, 5)
    while waiting[0]:
        if isinstance(waiting[0][0], LedgerNeed):
            waiting[0][0] = structs.replace(waiting[0][0], ids=ids)
        fleet.deliver(link, 0)
    assert LedgerFetch(ids) in waiting[5]


def test_a_stranger_is_not_told_the_id_of_an_invitation():
    ledger = Fleet().nodes[0].ledger
    ((invitation, _terms),) = ledger.invitations.values()
    assert [invitation.id in ledger.ids_for(peer(each)) for each in (1, 5)] == [True, False]


def test_the_key_of_a_demoted_admin_is_not_the_current_one():
    fleet = Fleet(is_governed=False)
    fleet.act(0, lambda signer: signer.admit(peer(1), MemberTerms(role=Role.ADMIN)))
    fleet.calm()
    fleet.act(1, lambda signer: signer.rotate())
    fleet.calm()
    ledger = fleet.nodes[0].ledger
    assert ledger.entries[ledger.current_epoch()].signer == peer(1)
    fleet.act(0, lambda signer: signer.admit(peer(1), MemberTerms(role=Role.MEMBER)))
    fleet.calm()
    assert ledger.entries[ledger.current_epoch()].signer == peer(0)


def test_the_clocks_of_strangers_do_not_count():
    fleet = Fleet()
    for node in (5, 6, 7):
        fleet.skews_ms[node] = 86_400_000
        fleet.meet(node, 0)
    fleet.calm()
    assert fleet.nodes[0].clock_offsets(fleet.time(0)) == {peer(1): 0, peer(2): 0}


def test_strangers_do_not_crowd_a_leaf_out_of_the_sample_of_clocks(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.realm.ledger.admission.SAMPLED_LINKS", 3)
    fleet = Fleet()
    fleet.meet(5, 0)
    fleet.join(3, 0)
    assert peer(3) in fleet.nodes[0].clock_offsets(fleet.time(0))


@pytest.mark.parametrize(("sender", "is_decoded"), [(2, True), (5, False)])
def test_a_large_entry_is_decoded_only_if_a_member_sends_it(sender, is_decoded):
    malformed = LedgerEntries((CHARTER.encoded, bytes(UNLISTED_ENTRY_BYTES_MAX + 1)))
    assert [type(each) for each in answers(Fleet(), 1, sender, malformed)] == [LinkBroken] * is_decoded


def test_a_new_key_is_offered_only_on_links_that_are_admitted():
    fleet = Fleet()
    links = fleet.meet(1, 0), fleet.connect(2, 0)
    fleet.deliver(links[1], 0)
    fleet.act(0, lambda signer: signer.rotate())
    sent = fleet.wires[links[0]].waiting[1], fleet.wires[links[1]].waiting[2]
    assert [LedgerKeys in map(type, each) for each in sent] == [True, False]


def test_a_leaf_without_a_certificate_gets_no_excerpt():
    fleet = Fleet()
    fleet.nodes[5].become_leaf()
    fleet.kinds.clear()
    fleet.meet(5, 0)
    fleet.want(5, peer(1))
    assert fleet.kinds[LedgerNeed] and not fleet.kinds[LedgerEntries]


def test_a_leaf_does_not_rely_on_a_removed_hub_for_who_is_no_member():
    fleet, _link = behind_a_removed_hub()
    fleet.want(3, peer(7))
    assert fleet.nodes[3].leaf.knows(peer(7))
    honest = fleet.meet(0, 3)
    fleet.calm()
    fleet.cut(honest)
    assert not fleet.nodes[3].leaf.knows(peer(7))


@pytest.mark.parametrize(("role", "outcome"), [(Role.ADMIN, "added"), (Role.MEMBER, "unentitled")])
def test_an_open_ledger_begins_only_with_the_certificate_of_an_admin(role, outcome):
    world = World(1, is_governed=False)
    certificate = MemberCertificate(peer(1), 1, structs.replace(ADMIN_GRANT, role=role), 0, NEVER_MS)
    assert world.nodes[0].ledger.add(world.entry(certificate, identity(1)), WALL_MS) == outcome


def test_an_admin_cannot_lower_its_own_role():
    with pytest.raises(GovernanceError, match="lower its own role"):
        Fleet().act(0, lambda signer: signer.admit(peer(0), MemberTerms(role=Role.MEMBER), authority=AUTHORITY))
