"""What both ends of a link say when one refuses the other, and what a node knows while it waits."""

import pytest

from dep2p.errors import GovernanceError
from dep2p.protocols.realm.ledger.messages import LedgerEnrol
from dep2p.protocols.realm.ledger.signer import CERTIFICATE_LIFE_S
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from tests.protocols.realm.ledger.forgeries_setup import answers, claim_of
from tests.protocols.realm.ledger.leaves_setup import Fleet
from tests.protocols.realm.ledger.refusals_setup import (
    ADMIN,
    ANOTHER,
    MEMBER,
    NEWCOMER,
    admin_and_member,
    knock,
    ticket_of,
)
from tests.protocols.realm.ledger.witnesses_setup import ANN, BOB, CAT, EVE, NEW, invite, isolate, realm
from tests.protocols.realm.ledger.world import peer


def check_refusal(world, link, reason):
    """Both ends give the host's reason, and only the guest counts as refused."""
    guest, host = world.wires[link].ends
    assert world.nodes[host].refusal(link).startswith(f"this node does not admit {peer(guest)}: {reason}")
    assert world.nodes[guest].refusal(link).startswith(f"{peer(host)} does not admit this node: {reason}")
    assert world.nodes[guest].refused_by()[peer(host)].startswith(reason) and world.nodes[guest].is_refused
    assert not world.nodes[host].refused_by() and not world.nodes[host].is_refused
    assert world.nodes[host].counts["admission_refused"] == 1


def test_a_stranger_is_told_to_ask_for_an_invite():
    world = admin_and_member()
    link = knock(world, NEWCOMER, ADMIN)
    check_refusal(world, link, "it has no certificate; ask an admin for an invite")
    assert not world.nodes[ADMIN].is_expected(link)


@pytest.mark.parametrize("state", ["expired", "used"])
def test_the_holder_of_an_ended_invite_is_told_how_it_has_ended(state):
    world = admin_and_member()
    ticket = ticket_of(world, expires_in_s=600)
    if state == "expired":
        world.wait(601)
    else:
        assert world.is_admitted(knock(world, ANOTHER, ADMIN, ticket))
    link = knock(world, NEWCOMER, ADMIN, ticket)
    check_refusal(world, link, f"its invite is {state}")
    assert not world.nodes[ADMIN].is_expected(link)
    assert world.nodes[ADMIN].counts[f"enrolments_refused_invite_{state}"] == 1


def test_a_member_without_its_admin_says_who_can_redeem_an_invite():
    world = admin_and_member()
    ticket = ticket_of(world)
    isolate(world, ADMIN)
    link = knock(world, NEWCOMER, MEMBER, ticket)
    check_refusal(world, link, "only an admin's node can redeem its invite")
    assert world.nodes[MEMBER].counts["enrolments_refused_not_certified"] == 1
    assert world.nodes[MEMBER].is_expected(link)


def test_a_refused_newcomer_gets_in_on_the_same_link_with_a_new_invite():
    world = admin_and_member()
    link = knock(world, NEWCOMER, ADMIN)
    world.perform(NEWCOMER, world.nodes[NEWCOMER].present(ticket_of(world), world.time(NEWCOMER)))
    assert not world.nodes[NEWCOMER].is_refused
    world.calm()
    assert world.is_admitted(link)
    assert world.nodes[ADMIN].refusal(link) is world.nodes[NEWCOMER].refusal(link) is None


def test_an_expired_member_is_told_to_start_an_admin():
    world = admin_and_member()
    world.act(ADMIN, lambda signer: signer.admit(peer(ANOTHER), MemberTerms()))
    world.connect(ANOTHER, ADMIN)
    link = knock(world, MEMBER, ANOTHER)
    isolate(world, ADMIN)
    world.wait(CERTIFICATE_LIFE_S + 1)
    world.flush()
    assert "its certificate is not valid now; start an admin's node" in world.nodes[MEMBER].refusal(link)


def test_an_admin_redeems_no_ended_invite_that_a_member_passes_on():
    fleet = Fleet()
    fleet.act(0, lambda signer: signer.withdraw(claim_of(fleet, 5).signer))
    fleet.flush()
    assert answers(fleet, 0, 1, LedgerEnrol(claim_of(fleet, 5).encoded, "")) == []
    assert not fleet.nodes[0].grant_of(peer(5)) and not fleet.nodes[0].counts["ledger_signing_failed"]


def test_a_member_whose_ledger_is_not_compared_is_no_witness():
    world = realm()
    isolate(world, BOB)
    world.restart(BOB)
    link = world.connect(EVE, BOB)
    world.flush()
    for silent in (ANN, CAT):  # their links open, and they send nothing
        world.perform(BOB, world.nodes[BOB].opened(100 + silent, peer(silent), world.time(BOB)) and [])
    for _ in range(3):
        world.wait(10)
    assert not world.nodes[BOB].admits(link)


def test_a_restarted_member_has_its_key_before_it_hears_anybody():
    world = realm()
    key = world.nodes[BOB].current_key
    world.restart(BOB)
    assert key is not None and world.nodes[BOB].current_key == key
    assert world.nodes[BOB].awaits_news
    world.connect(BOB, ANN)
    assert world.nodes[BOB].awaits_news
    world.connect(BOB, CAT)
    world.calm()
    assert not world.nodes[BOB].awaits_news and not world.nodes[BOB].awaits_clocks


def test_a_node_without_its_ledger_takes_nobody_for_an_admin():
    world = realm()
    assert world.nodes[NEW].grant_of(peer(EVE)) is None
    assert world.is_admitted(knock(world, NEW, ANN, invite(world, ANN)))


def test_the_holder_of_a_second_ended_invite_is_refused_again():
    world = admin_and_member()
    first, second = (ticket_of(world, expires_in_s=600) for _ in range(2))
    world.wait(601)
    link = knock(world, NEWCOMER, ADMIN, first)
    world.perform(NEWCOMER, world.nodes[NEWCOMER].present(second, world.time(NEWCOMER)))
    world.flush()
    assert "its invite is expired" in world.nodes[NEWCOMER].refusal(link)


def test_a_removed_node_tells_its_callers_so():
    world = admin_and_member()
    world.act(ADMIN, lambda signer: signer.admit(peer(ANOTHER), MemberTerms()))
    link = knock(world, ANOTHER, MEMBER)
    world.connect(ANOTHER, ADMIN)
    world.calm()
    world.cut(max(world.wires))
    world.act(ADMIN, lambda signer: signer.remove([peer(MEMBER)], ""))
    world.flush(min(world.wires))
    assert "the node that it contacted was removed" in world.nodes[MEMBER].refusal(link)


def test_a_leaf_without_a_hub_sends_an_unknown_caller_to_one():
    fleet = Fleet()
    for link in (fleet.join(3, 1), fleet.join(4, 2)):
        fleet.cut(link)
    link = knock(fleet, 4, 3)
    assert "is a leaf, and has no hub that lists it; connect to a hub" in fleet.nodes[3].refusal(link)


def test_an_admin_with_a_wrong_clock_says_why_it_redeems_no_invite():
    world = admin_and_member()
    ticket = ticket_of(world)
    world.skews_ms[ADMIN] = -5 * 86_400_000
    world.calm()
    link = knock(world, NEWCOMER, ADMIN, ticket)
    assert "has a clock that disagrees with other members'" in world.nodes[NEWCOMER].refusal(link)
    assert world.nodes[ADMIN].counts["ledger_signing_failed"]


def test_an_admin_redeems_a_refused_claim_as_soon_as_it_hears_of_the_invite():
    world = realm()
    ticket = world.nodes[ANN].signer(world.time(ANN)).invite(InviteTerms())
    world.act(ANN, lambda _: None)
    world.perform(NEW, world.nodes[NEW].present(ticket, world.time(NEW)))
    link = world.connect(NEW, CAT)
    world.flush(link)
    assert "its invite is not known there" in world.nodes[NEW].refusal(link)
    world.flush(*(each for each in world.wires if each != link))
    assert world.nodes[CAT].grant_of(peer(NEW))


def test_an_admin_takes_no_claim_that_a_stranger_passes_on():
    fleet = Fleet()
    answers(fleet, 0, 6, LedgerEnrol(claim_of(fleet, 5).encoded, ""))
    assert not fleet.nodes[0].grant_of(peer(5))


def test_a_closed_link_is_neither_refused_nor_expected():
    world = admin_and_member()
    link = knock(world, NEWCOMER, ADMIN)
    world.cut(link)
    assert world.nodes[ADMIN].refusal(link) is None and not world.nodes[ADMIN].is_expected(link)


def test_the_holder_of_an_invite_to_an_open_realm_takes_nobody_for_an_admin():
    fleet = Fleet(is_governed=False)
    assert fleet.nodes[5].grant_of(peer(8))
    fleet.nodes[5].present(fleet.ticket, fleet.time(5))
    assert fleet.nodes[5].grant_of(peer(8)) is None


def test_a_node_wakes_to_refuse_a_member_in_the_second_in_which_it_expires():
    world = admin_and_member()
    (link,) = world.wires
    core = world.nodes[MEMBER]
    ends_ms = core.roster.listed[peer(MEMBER)].not_after_ms
    for _ in range(5):  # the admin's renewals are never delivered
        if core.admits(link):
            world.wake(MEMBER)
    assert not core.admits(link) and 0 <= world.time(MEMBER).now_ms - ends_ms < 1_000


def test_a_member_on_a_leaf_is_told_where_to_sign():
    fleet = Fleet()
    fleet.join(3, 1)
    with pytest.raises(GovernanceError, match="use an admin's node"):
        fleet.nodes[3].signer(fleet.time(3))


@pytest.mark.parametrize("host", [ADMIN, MEMBER])
def test_an_invite_admits_nobody_whom_no_epoch_could_renew(monkeypatch, host):
    monkeypatch.setattr("dep2p.protocols.realm.ledger.signer.LISTED_MAX", 3)
    world = admin_and_member()
    ticket = ticket_of(world, uses=5, is_bearer=host == MEMBER)
    if host == MEMBER:
        isolate(world, ADMIN)
    assert world.is_admitted(knock(world, ANOTHER, host, ticket))
    check_refusal(world, knock(world, NEWCOMER, host, ticket), "the realm has 3 members, the most possible")


@pytest.mark.parametrize("way", ["admit", "redeem"])
def test_an_admin_certifies_nobody_past_the_limit_of_members(monkeypatch, way):
    world = admin_and_member()
    ticket_of(world, uses=5)
    monkeypatch.setattr("dep2p.protocols.realm.ledger.signer.LISTED_MAX", 2)
    core = world.nodes[ADMIN]
    (key,) = core.ledger.invitations
    with pytest.raises(GovernanceError, match="the most possible"):
        getattr(core.signer(world.time(ADMIN)), way)(peer(NEWCOMER), key if way == "redeem" else MemberTerms())


def test_a_newcomer_is_told_that_the_ledger_is_full(monkeypatch):
    world = admin_and_member()
    ticket = ticket_of(world, uses=5)
    monkeypatch.setattr(type(world.nodes[ADMIN].ledger), "fill", 1.0)
    check_refusal(world, knock(world, NEWCOMER, ADMIN, ticket), "the ledger is full")
