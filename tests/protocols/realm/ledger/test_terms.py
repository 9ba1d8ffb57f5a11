"""A new role never widens the rights of a member that an admin has listed."""

import pytest

from dep2p.protocols.realm.ledger.terms import MemberTerms, rights_after
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role


@pytest.mark.parametrize(
    ("old", "listed", "new", "expected"),
    [
        ("member", "publish:sensors.{name}", "reader", ""),
        ("member", "publish:a.>,subscribe:a.{name}.>", "reader", "subscribe:a.{name}.>"),
        ("reader", "subscribe:a.>", "member", "subscribe:a.>"),
        ("reader", "subscribe:a.>", "admin", "subscribe:a.>"),
        ("member", "publish:a.>", "member", "publish:a.>"),
    ],
)
def test_listed_rights_only_shrink(old, listed, new, expected):
    assert str(rights_after(MemberTerms(role=Role(new)), Role(old), RightSet.parse(listed))) == expected


@pytest.mark.parametrize("old", Role)
def test_a_member_with_the_rights_of_its_role_gets_those_of_the_next(old):
    assert all(rights_after(MemberTerms(role=new), old, old.rights) == new.rights for new in Role)
