"""What admission asks of its shell: to store its own entries first, to end a bad link, and to ask once."""

import pytest

from dep2p.protocols.realm.ledger import admission
from dep2p.protocols.realm.ledger.admission import CATCH_UP_S, ENROL_TIMEOUT_S
from dep2p.protocols.realm.ledger.effects import LedgerChanged, LinkBroken, SendLedger
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate, decode_entry
from dep2p.protocols.realm.ledger.messages import LedgerDone, LedgerEnrol, LedgerEntries
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, LedgerSigner
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.forgeries_setup import with_wrong_signature
from tests.protocols.realm.ledger.refusals_setup import (
    ADMIN,
    ANOTHER,
    MEMBER,
    NEWCOMER,
    admin_and_member,
    knock,
    ticket_of,
)
from tests.protocols.realm.ledger.witnesses_setup import isolate
from tests.protocols.realm.ledger.world import AUTHORITY, peer


def changes_at(world, node):
    """Return a list that gets the `is_own` of each change of that node's ledger from now on.

    The node fails if it sends an entry before it has asked to store all that it has signed.
    """
    changes, perform, ledger = [], world.perform, world.nodes[node].ledger
    stored = set(ledger.entries)

    def watching(at, effects):
        for each in effects if at == node else ():
            if isinstance(each, LedgerChanged):
                changes.append(each.is_own)
                stored.update(ledger.entries if each.is_own else ())
            elif isinstance(each, SendLedger) and isinstance(each.message, LedgerEntries):
                sent = map(decode_entry, each.message.entries)
                assert {entry.id for entry in sent if entry.signer == peer(node)} <= stored
        perform(at, effects)

    world.perform = watching
    return changes


@pytest.mark.parametrize("deed", ["admits", "redeems an invite", "lets a bearer in", "renews"])
def test_what_a_node_signs_is_stored_before_any_peer_sees_it(deed):
    world = admin_and_member()
    ticket = ticket_of(world, is_bearer=True)
    host = MEMBER if deed == "lets a bearer in" else ADMIN
    changes = changes_at(world, host)
    if deed == "admits":
        world.act(ADMIN, lambda signer: signer.admit(peer(NEWCOMER), MemberTerms()))
    elif deed == "renews":
        world.wait(10 * 86_400)
        world.calm()
    else:
        knock(world, NEWCOMER, host, ticket)
    assert any(changes)


def test_an_epoch_and_its_later_envelopes_are_each_stored_first(monkeypatch):
    monkeypatch.setattr(admission, "SEALED_INLINE_MAX", 1)
    world = admin_and_member()
    changes = changes_at(world, ADMIN)
    world.wait(2 * 86_400)
    world.calm()
    assert changes.count(True) == 2


def named_bearer():
    """Return a realm with a second admin, and a bearer that a member has let in without its name."""
    world = admin_and_member()
    world.act(ADMIN, lambda signer: signer.admit(peer(ANOTHER), MemberTerms(role=Role.ADMIN), authority=AUTHORITY))
    ticket = ticket_of(world, is_bearer=True)
    world.perform(NEWCOMER, world.nodes[NEWCOMER].present(ticket, world.time(NEWCOMER), "new"))
    knock(world, NEWCOMER, MEMBER)
    assert peer(NEWCOMER) in world.nodes[ADMIN].ledger.certificates
    return world


def test_an_admin_gives_a_bearer_its_name_when_they_meet_and_stores_that_first():
    world = named_bearer()
    assert not world.nodes[MEMBER].counts["ledger_signing_failed"]
    changes = changes_at(world, ADMIN)
    knock(world, NEWCOMER, ADMIN)
    assert world.nodes[MEMBER].roster.name_of(peer(NEWCOMER)) == "new" and any(changes)


def test_an_admin_that_was_away_names_nobody_before_it_has_its_witnesses():
    world = named_bearer()
    world.restart(ADMIN)
    isolate(world, NEWCOMER)
    world.connect(NEWCOMER, ADMIN)
    for _ in range(3):
        world.flush()
        world.wait(CATCH_UP_S)
    assert not world.nodes[ADMIN].roster.name_of(peer(NEWCOMER))
    world.calm()
    assert world.nodes[ADMIN].roster.name_of(peer(NEWCOMER)) == "new"


def test_what_others_have_signed_need_not_be_stored_first():
    world = admin_and_member()
    ticket = ticket_of(world, is_bearer=True)
    knock(world, NEWCOMER, MEMBER, ticket)
    changes = changes_at(world, MEMBER)
    world.act(ADMIN, LedgerSigner.rotate)
    world.calm()
    assert changes and not any(changes)


@pytest.mark.parametrize("cause", ["wrong signature", "not requested"])
def test_a_forged_entry_or_a_stray_response_ends_its_link(cause):
    world = admin_and_member()
    (link,) = world.wires
    entry = world.entry(MemberCertificate(peer(NEWCOMER), 1, ADMIN_GRANT, 0, NEVER_MS), AUTHORITY)
    forged = LedgerEntries((with_wrong_signature(entry, AUTHORITY.peer_id).encoded,))
    core, time = world.nodes[MEMBER], world.time(MEMBER)
    broken, *_ = core.received(link, forged if cause == "wrong signature" else LedgerDone(), time)
    assert isinstance(broken, LinkBroken) and cause in str(broken.error)
    assert not core.admits(link) and not core.grant_of(peer(NEWCOMER))
    assert core.received(link, LedgerDone(), time) == []


def test_a_member_passes_a_claim_to_a_silent_admin_once_and_keeps_the_newcomer_waiting():
    world = admin_and_member()
    (to_admin,) = world.wires
    world.perform(NEWCOMER, world.nodes[NEWCOMER].present(ticket_of(world), world.time(NEWCOMER)))
    link = world.connect(NEWCOMER, MEMBER)
    for _ in range(3):
        world.flush(link)
        world.wait(ENROL_TIMEOUT_S / 4)
    assert sum(isinstance(each, LedgerEnrol) for each in world.wires[to_admin].waiting[ADMIN]) == 1
    assert world.nodes[MEMBER].refusal(link) is None


def test_an_invite_that_a_member_has_not_heard_of_names_its_remedy():
    world = admin_and_member()
    isolate(world, ADMIN)
    link = knock(world, NEWCOMER, MEMBER, ticket_of(world))
    assert "start the node that created the invite" in world.nodes[MEMBER].refusal(link)


def test_a_node_that_asks_for_news_waits_for_the_answers():
    world = admin_and_member()
    core = world.nodes[MEMBER]
    world.perform(MEMBER, core.ask_for_news(world.time(MEMBER)))
    assert core.awaits_news and core.awaits_clocks
    world.flush()
    assert not core.awaits_news and not core.awaits_clocks


def test_a_restart_begins_no_grace_for_a_replaced_key():
    world = admin_and_member()
    world.act(ADMIN, LedgerSigner.rotate)
    world.calm()
    assert len(world.nodes[MEMBER].keyring.member_keys(world.now)) > 1
    world.restart(MEMBER)
    assert len(world.nodes[MEMBER].keyring.member_keys(world.now)) == 1


def test_a_member_asks_for_an_admin_only_for_a_claim_that_it_cannot_answer():
    for is_bearer in (False, True):
        world = admin_and_member()
        ticket = ticket_of(world, is_bearer=is_bearer)
        isolate(world, ADMIN)
        knock(world, NEWCOMER, MEMBER, ticket)
        assert world.nodes[MEMBER].needs_admin != is_bearer


def test_a_member_passes_a_claim_on_again_if_the_admin_stays_silent():
    world = admin_and_member()
    (to_admin,) = world.wires
    world.perform(NEWCOMER, world.nodes[NEWCOMER].present(ticket_of(world), world.time(NEWCOMER)))
    world.flush(world.connect(NEWCOMER, MEMBER))
    world.wait(2 * ENROL_TIMEOUT_S)
    assert sum(isinstance(each, LedgerEnrol) for each in world.wires[to_admin].waiting[ADMIN]) == 2


def test_an_admin_that_was_away_certifies_no_bearer_before_it_has_its_witnesses():
    world = admin_and_member()
    world.act(ADMIN, lambda signer: signer.admit(peer(ANOTHER), MemberTerms(role=Role.ADMIN), authority=AUTHORITY))
    ticket = ticket_of(world, is_bearer=True)
    world.restart(ADMIN)
    knock(world, NEWCOMER, MEMBER, ticket)
    world.calm()
    world.connect(MEMBER, ADMIN)
    for _ in range(3):
        world.flush()
        world.wait(CATCH_UP_S)
    assert world.nodes[ADMIN].grant_of(peer(NEWCOMER)) and peer(NEWCOMER) not in world.nodes[ADMIN].ledger.certificates
    world.calm()
    assert peer(NEWCOMER) in world.nodes[ADMIN].ledger.certificates
