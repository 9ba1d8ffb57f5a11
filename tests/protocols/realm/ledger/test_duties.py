"""What admission asks of its shell: to store its own entries first, to end a bad link, and to ask once."""

import pytest

from dep2p.protocols.realm.ledger.admission import ENROL_TIMEOUT_S
from dep2p.protocols.realm.ledger.effects import LedgerChanged, LinkBroken
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate
from dep2p.protocols.realm.ledger.messages import LedgerDone, LedgerEnrol, LedgerEntries
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, LedgerSigner
from dep2p.protocols.realm.ledger.terms import MemberTerms
from tests.protocols.realm.ledger.test_forgeries import with_wrong_signature
from tests.protocols.realm.ledger.test_refusals import ADMIN, MEMBER, NEWCOMER, admin_and_member, knock, ticket_of
from tests.protocols.realm.ledger.test_witnesses import isolate
from tests.protocols.realm.ledger.world import AUTHORITY, peer


def changes_at(world, node):
    """Return a list that gets the `is_own` of each change of that node's ledger from now on."""
    changes, perform = [], world.perform

    def watching(at, effects):
        changes.extend(each.is_own for each in effects if at == node and isinstance(each, LedgerChanged))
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
        while busy := [each for each in world.busy() if each[0] == link]:
            world.deliver(*busy[0])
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
