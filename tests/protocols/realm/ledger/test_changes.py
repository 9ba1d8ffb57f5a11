"""Of two concurrent changes of a certificate the lesser rights stand."""

import itertools
from dataclasses import replace

import pytest

from dep2p.node.realm.ledger.report import ledger_problems
from dep2p.protocols.realm.ledger.changes import IS_MERGE, LISTS_REPLACED, allows_more
from dep2p.protocols.realm.ledger.entries import MemberGrant
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from tests.protocols.realm.ledger.changes_setup import READER, RENAME, apart, change, meet
from tests.protocols.realm.ledger.world import AUTHORITY, identity, peer


def grant(world, at):
    return world.nodes[at].grant_of(peer(2))


def reported(world, at):
    return "at the same time" in " ".join(ledger_problems(world.nodes[at], peer(at), world.time(at).now_ms))


@pytest.mark.parametrize("is_governed", [True, False])
@pytest.mark.parametrize("changes", [(READER, RENAME), (RENAME, READER), (READER, RENAME, MemberTerms(name="till"))])
def test_a_rename_does_not_undo_a_lowered_role_and_admins_hear_of_it(is_governed, changes):
    world = apart(is_governed=is_governed)
    for at, terms in enumerate(changes):
        change(world, min(at, 1), terms)
    meet(world, (0, 1), (0, 2), (0, 3))
    assert [grant(world, at).role for at in range(4)] == [Role.READER] * 4
    assert all(reported(world, at) for at in range(3))
    assert len({each.ledger.summary for each in world.nodes}) == 1
    assert world.nodes[2].keyring.current.level == 1, "the new key is sealed for the lesser role"
    change(world, 0, MemberTerms(role=Role.MEMBER))
    meet(world, (0, 1))
    assert grant(world, 1).role is Role.MEMBER and not reported(world, 0) and not reported(world, 1)


def test_a_member_applies_the_lesser_rights_without_an_admin_and_in_any_order():
    world = apart()
    before = list(world.nodes[3].ledger.entries.values())
    change(world, 0, MemberTerms(rights=RightSet.parse("publish:a.> subscribe")))
    change(world, 0, MemberTerms(name="first"))
    change(world, 1, MemberTerms(rights=RightSet.parse("publish:a.b request")))
    changes = [each for at in (0, 1) for each in world.nodes[at].ledger.entries.values() if each not in before]
    for order in itertools.permutations(each for each in changes if hasattr(each.content, "grant")):
        ledger = RealmLedger(world.keys.realm_id, world.charter_id)
        ledger.restore([*before, *order])
        assert str(ledger.listed()[peer(2)].grant.rights) == "publish:a.b" and ledger.conflicts() == [peer(2)]


def test_no_admin_signs_the_result_and_a_stored_one_keeps_its_rights_and_its_conflict():
    world = apart()
    change(world, 0, READER)
    change(world, 1, RENAME)
    meet(world, (0, 1))
    ledger = world.nodes[0].ledger
    heads, result = ledger.histories[peer(2)].heads, ledger.certificates[peer(2)][1]
    assert len(heads) == 2
    kept = (LISTS_REPLACED, IS_MERGE, *(entry.id for entry, _ in heads))
    ledger.restore([world.entry(replace(result, number=result.number + 1, kept=kept), identity(1))])
    world.calm()
    assert len(ledger.histories[peer(2)].heads) == 1
    assert (grant(world, 0).name, grant(world, 0).role) == ("kiosk", Role.READER) and reported(world, 0)


def test_changes_that_follow_each_other_or_are_equal_are_no_conflict():
    world = apart()
    change(world, 0, READER)
    change(world, 1, READER)
    meet(world, (0, 1))
    assert not reported(world, 0)
    change(world, 1, MemberTerms(role=Role.MEMBER))
    meet(world, (0, 1))
    assert grant(world, 0).role is Role.MEMBER and not reported(world, 0)


def test_a_change_of_release_0_2_0_replaces_all_earlier_ones():
    world = apart()
    first = world.nodes[0].ledger.certificates[peer(2)][1]
    change(world, 0, READER)
    number = world.nodes[0].ledger.certificates[peer(2)][1].number + 1
    world.nodes[0].ledger.restore([world.entry(replace(first, number=number), identity(1))])
    world.calm()
    assert grant(world, 0).role is Role.MEMBER and not reported(world, 0)


def test_roles_that_do_not_include_each_other_leave_a_relay():
    world = apart()
    change(world, 0, READER)
    change(world, 1, MemberTerms(role=Role.QUEUE_HOST))
    meet(world, (0, 1))
    assert (grant(world, 0).role, str(grant(world, 0).rights)) == (Role.RELAY, "observe")


@pytest.mark.parametrize("is_governed", [True, False])
@pytest.mark.parametrize("is_demoted", [True, False])
@pytest.mark.parametrize(
    ("changes", "is_regained"),
    [
        ([(0, READER)], True),
        ([(0, MemberTerms(rights=RightSet.parse("publish:a.>")))], True),
        ([(0, READER), (1, RENAME)], True),
        ([(1, RENAME), (0, READER)], True),
        ([(0, RENAME)], False),
        ([(0, READER), (1, READER)], False),
    ],
)
def test_rights_that_return_because_an_admin_was_overruled_are_reported(is_governed, is_demoted, changes, is_regained):
    def warns(at):
        return "earlier rights again" in " ".join(ledger_problems(world.nodes[at], peer(at), world.time(at).now_ms))

    world = apart(is_governed=is_governed)
    change(world, 0, MemberTerms(role=Role.ADMIN), 3)
    meet(world, (0, 1), (0, 2), (0, 3))
    for at, terms in changes:
        change(world, at, terms)
    meet(world, (0, 1), (1, 2))
    if is_demoted:
        change(world, 3, MemberTerms(role=Role.MEMBER), 0)
    else:
        world.act(3, lambda signer: signer.remove([peer(0)], "stolen", authority=AUTHORITY))
    meet(world, (3, 1), (1, 2))
    assert warns(1) == warns(2) == is_regained
    change(world, 1, MemberTerms())
    meet(world, (1, 2))
    assert not warns(1) and not warns(2)


def test_a_right_that_another_includes_is_no_gain():
    narrow, wide = (
        MemberGrant("", Role.MEMBER, RightSet.parse(each)) for each in ("publish:a.>", "publish publish:a.b")
    )
    assert allows_more(wide, narrow) and not allows_more(narrow, wide)
