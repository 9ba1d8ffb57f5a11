"""Suspends and wrong clocks neither lock members out nor change how long they are valid."""

import pytest

from dep2p.errors import GovernanceError
from dep2p.protocols.realm.ledger.admission import CATCH_UP_S
from dep2p.protocols.realm.ledger.clocks import clock_disagreement
from dep2p.protocols.realm.ledger.entries import MemberCertificate
from dep2p.protocols.realm.ledger.messages import LedgerClock, LedgerEntries, LedgerName
from dep2p.protocols.realm.ledger.signer import LedgerSigner
from dep2p.protocols.realm.ledger.state import ENVELOPES_MAX
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.world import AUTHORITY, WALL_MS, World, identity, peer

DAY_MS = 86_400_000
WRONG_MS = {"1970": -WALL_MS, "behind": -30 * DAY_MS, "ahead": 4_000 * DAY_MS}
wrong_clocks = pytest.mark.parametrize("skew_ms", WRONG_MS.values(), ids=WRONG_MS)


def realm(count, *, admins=1):
    world = World(count, is_governed=True)
    for node in range(1, count):
        terms = MemberTerms(role=Role.ADMIN if node < admins else Role.MEMBER)
        world.act(0, lambda signer, node=node, terms=terms: signer.admit(peer(node), terms, authority=AUTHORITY))
    links = [world.connect(0, node) for node in range(1, count)]
    world.calm()
    world.wait(2 * 86_400)
    world.calm()
    assert all(map(world.is_admitted, links))
    return world, links


def end_ms(world, node, at=0):
    return world.nodes[at].roster.listed[peer(node)].not_after_ms


def test_an_admin_renews_after_each_suspend():
    world, (link,) = realm(2)
    for days in (16, 18, 400):
        world.skews_ms = [days * DAY_MS] * 2
        world.calm()
        assert world.is_admitted(link) and end_ms(world, 1) > world.time(1).now_ms + 13 * DAY_MS


@wrong_clocks
def test_an_admin_with_a_wrong_clock_signs_nothing_until_it_is_set(skew_ms):
    world, links = realm(3)
    before = world.nodes[0].ledger.summary
    world.skews_ms[0] = skew_ms
    world.calm()
    for act in (LedgerSigner.rotate, lambda s: s.invite(InviteTerms()), lambda s: s.admit(peer(9), MemberTerms())):
        with pytest.raises(GovernanceError, match="clock"):
            world.act(0, act)
    assert world.nodes[0].ledger.summary == before
    world.skews_ms[0] = 0
    world.calm()
    world.act(0, LedgerSigner.rotate)
    assert all(map(world.is_admitted, links)) and world.nodes[0].ledger.summary != before


@wrong_clocks
def test_an_admin_that_starts_alone_with_a_wrong_clock_signs_nothing(skew_ms):
    world, _ = realm(2)
    before = world.nodes[0].ledger.summary
    world.skews_ms[0] = skew_ms
    world.restart(0)
    world.calm()
    assert world.nodes[0].ledger.summary == before


@wrong_clocks
def test_an_admin_with_a_wrong_clock_still_removes_and_replaces_the_key(skew_ms):
    world, _ = realm(3)
    before, key = end_ms(world, 1), world.nodes[1].keyring.current
    world.skews_ms[0] = skew_ms
    world.calm()
    world.act(0, lambda signer: signer.remove([peer(2)], ""))
    world.calm()
    assert world.nodes[1].keyring.current not in (None, key) and end_ms(world, 1, at=1) == before
    assert peer(2) not in world.nodes[1].roster.listed


def test_a_slow_admin_that_no_peer_can_correct_takes_no_validity_away(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.realm.ledger.clock_watch.doubt", lambda *_: "")
    world, _ = realm(2)
    world.act(0, lambda signer: signer.admit(peer(9), MemberTerms()))
    before = [end_ms(world, 1), end_ms(world, 9)]
    world.skews_ms[0] = -30 * DAY_MS
    world.act(0, lambda signer: signer.admit(peer(9), MemberTerms(name="renamed")))
    for _ in range(ENVELOPES_MAX + 1):
        world.act(0, LedgerSigner.rotate)
    world.calm()
    assert [end_ms(world, 1, at=1), end_ms(world, 9, at=1)] == before


@pytest.mark.parametrize("member", [2, 9], ids=["slow clock", "unknown member"])
def test_the_epochs_of_an_admin_that_was_apart_take_no_validity_away(member):
    world, links = realm(3, admins=2)
    world.cut(links[0])
    world.act(0, lambda signer: signer.admit(peer(9), MemberTerms()))
    world.skews_ms[1] = -5 * DAY_MS if member == 2 else 0
    world.wait(5 * 86_400)
    world.calm()
    before = end_ms(world, member, at=2)
    for _ in range(2 * ENVELOPES_MAX):
        world.act(1, LedgerSigner.rotate)
    world.cut(links[1])
    world.connect(1, 2)
    world.flush()
    assert end_ms(world, member, at=2) == before
    world.calm()
    # An admin repeats the renewal, so that the ledger can drop the older envelope.
    assert end_ms(world, member, at=2) >= before and len(world.nodes[2].ledger.envelopes) == ENVELOPES_MAX


@wrong_clocks
def test_a_member_with_a_wrong_clock_stops_no_renewal_and_is_back_when_it_is_set(skew_ms):
    world, links = realm(3)
    world.skews_ms[2] = skew_ms
    world.restart(2)
    link = world.connect(0, 2)
    world.calm()
    world.act(0, lambda signer: signer.admit(peer(1), MemberTerms(role=Role.READER)))
    world.wait(15 * 86_400)
    world.calm()
    assert world.is_admitted(links[0]) and world.nodes[2].clock_doubt(world.time(2))
    world.skews_ms[2] = 0
    world.calm()
    assert world.is_admitted(link) and world.nodes[2].ledger.summary == world.nodes[0].ledger.summary


def test_a_member_whose_certificate_ended_long_ago_is_admitted_without_a_refusal():
    world, (link,) = realm(2)
    world.cut(link)
    world.wait(400 * 86_400)
    link = world.connect(0, 1)
    world.flush()
    world.wait(CATCH_UP_S)
    world.flush()
    assert world.is_admitted(link) and not world.nodes[0].counts["admission_refused"]


def test_a_certificate_from_a_fast_clock_is_valid_at_once():
    world = World(2, is_governed=True)
    world.skews_ms[0] = 30 * DAY_MS
    world.act(0, lambda signer: signer.admit(peer(1), MemberTerms()))
    world.skews_ms[0] = 0
    link = world.connect(0, 1)
    world.calm()
    assert world.is_admitted(link)


@pytest.mark.parametrize(
    ("offsets", "disagrees"),
    [((), False), ((1,), False), ((9,), True), ((0, 9, 9), False), ((0, 9, 9, 9), True), ((0, -9, 9, 20), False)],
)
def test_only_a_larger_group_outvotes_a_clock_that_a_peer_confirms(offsets, disagrees):
    assert bool(clock_disagreement({peer(n): each * DAY_MS for n, each in enumerate(offsets)}, DAY_MS)) == disagrees


def test_an_admin_asks_again_before_it_gives_up_over_a_clock_that_has_been_set():
    world, _ = realm(2)
    world.skews_ms[1] = 30 * DAY_MS
    world.calm()
    world.skews_ms[1] = 0  # the member's node has not noticed yet
    admin = world.nodes[0]
    assert admin.clock_doubt(world.time(0))
    world.perform(0, admin.check_clock(world.time(0)))
    assert admin.awaits_clocks
    world.flush()
    assert not admin.awaits_clocks and not admin.clock_doubt(world.time(0))


def test_a_jump_that_one_message_reveals_is_checked_with_all_members():
    world, links = realm(3)
    world.skews_ms[0] = 3_600_000
    world.perform(0, world.nodes[0].received(links[0], LedgerName(""), world.time(0)))
    for node, link in enumerate(links, 1):
        assert any(isinstance(each, LedgerClock) for each in world.wires[link].waiting[node])


def test_a_planned_renewal_waits_for_the_members_answers_after_a_jump():
    world, _ = realm(3)
    admin = world.nodes[0]
    world.wait(86_400)
    before, due_at = admin.ledger.summary, admin.next_deadline(world.time(0))
    world.skews_ms[0] = 5 * DAY_MS
    world.wait(due_at - world.now)
    world.calm()
    assert admin.ledger.summary == before


def test_a_member_knows_when_no_admin_has_renewed_for_two_days():
    world, (link,) = realm(2)
    world.cut(link)
    assert not world.nodes[1].is_stale(world.time(1))
    world.wait(2 * 86_400 + 60)
    assert world.nodes[1].is_stale(world.time(1))


def test_an_admin_renews_an_old_certificate_that_it_has_only_just_heard_of():
    world, (link,) = realm(2)
    world.act(0, lambda signer: signer.invite(InviteTerms()))
    world.calm()
    ((key, (_, invitation)),) = world.nodes[0].ledger.invitations.items()
    ends_ms = world.time(0).now_ms + DAY_MS // 2
    entry = world.entry(MemberCertificate(peer(9), 1, invitation.grant, 0, ends_ms, invite=key), identity(0))
    world.perform(0, world.nodes[0].received(link, LedgerEntries((entry.encoded,)), world.time(0)))
    world.calm()
    assert end_ms(world, 9) > ends_ms + 13 * DAY_MS
