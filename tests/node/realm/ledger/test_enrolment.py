"""Devices that join by one invite, propose their names, and are replaced."""

import pytest

from dep2p.base.text.member_names import is_member_name, member_name_from
from dep2p.calls.credentials import Realm
from dep2p.errors import GovernanceError
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.right_set import RightSet
from tests.node.realm.ledger.governance_setup import ADMIN, AUTHORITY, governed_realm, invite, meshed, refused
from tests.node.realm.realm_nodes import realm_nodes, until


def named(realm, name):
    return Realm.from_file_bytes(realm.with_member_name(name).to_file_bytes())


def name_of(node, at):
    return at.membership.name_of(node.host.peer_id)


async def test_a_device_gets_the_name_that_it_proposes_unless_that_is_or_was_in_use(autojump_clock):
    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1)
        fleet = await invite(ann, InviteTerms(uses=9))
        fixed = await invite(ann, InviteTerms(member=MemberTerms(name="billing")))
        devices = []
        for realm, name in ((fleet, "pi"), (fleet, "pi"), (fleet, "billing"), (fixed, "other")):
            devices.append(await nodes.add(named(realm, name)))
            await meshed(ann, devices[-1])
        keys = [each.host.identity.public_key[:3].hex() for each in devices]
        assert [name_of(each, ann) for each in devices] == ["pi", f"pi-{keys[1]}", f"billing-{keys[2]}", "billing"]
        assert ann.membership.governance.ledger().epoch == 1, "a name at admission needs no new key"
        await ann.membership.governance.remove("billing")
        late = await nodes.add(named(fleet, "billing"))
        await meshed(ann, late)
        assert name_of(late, ann).startswith("billing-")


async def test_a_bearer_gets_its_name_when_an_admin_is_back(autojump_clock):
    async with realm_nodes() as nodes:
        ann, bob = await governed_realm(nodes, 2)
        realm = await invite(ann, InviteTerms(is_bearer=True))
        await meshed(ann, bob)
        ann.host.kill()
        device = await nodes.add(named(realm, "pi"))
        await meshed(bob, device)
        ann = await nodes.add(ann.membership.realm.with_bootstrap([bob.host.addr]), identity=ann.host.identity)
        await until(lambda: name_of(device, bob) == "pi")
        await ann.membership.governance.admit("pi", MemberTerms(name=""))
        await meshed(ann, bob, device)
        assert name_of(device, bob) == "", "an admin's choice stands"


async def test_a_replacement_takes_over_name_and_rights_and_the_old_identity_is_out(autojump_clock):
    async with realm_nodes() as nodes:
        (ann,) = await governed_realm(nodes, 1)
        rights = RightSet.parse("publish:sensors.*")
        old = await nodes.add(await invite(ann, InviteTerms(member=MemberTerms(name="pi", rights=rights))))
        await meshed(ann, old)
        lost = await invite(ann, InviteTerms(replaces="pi"))
        assert ann.membership.is_removed(old.host.peer_id)
        new = await nodes.add(named(await invite(ann, InviteTerms(replaces="pi")), "other"))
        await meshed(ann, new)
        assert name_of(new, ann) == "pi" and ann.membership.rights_of(new.host.peer_id) == rights
        await refused(nodes, lost, "withdrawn")
        await invite(ann, InviteTerms(replaces="pi"))
        assert ann.membership.is_removed(new.host.peer_id)


async def test_a_replacement_that_is_refused_removes_nobody(autojump_clock):
    async with realm_nodes() as nodes:
        ann, bob, cat = await governed_realm(nodes, 3)
        governance = ann.membership.governance
        await governance.admit(bob.host.peer_id, MemberTerms(name="bob", role=ADMIN.role), authority=AUTHORITY)
        await governance.admit(cat.host.peer_id, MemberTerms(name="cat"))
        for terms, why in (
            (InviteTerms(replaces="nobody"), "no certificate has the name"),
            (InviteTerms(replaces="bob"), "authority has appointed"),
            (InviteTerms(replaces="cat", member=ADMIN), "only the authority"),
            (InviteTerms(replaces="cat", member=MemberTerms(name="bob")), "has the name"),
        ):
            with pytest.raises(GovernanceError, match=why):
                await governance.invite(terms)
        assert not governance.ledger().removals
        with pytest.raises(ValueError, match="one use"):
            InviteTerms(replaces="cat", uses=2)


@pytest.mark.parametrize(
    ("host_name", "name"),
    [
        ("Sensor_7.lan", "sensor-7"),
        ("7f3a", "node-7f3a"),
        ("self", "node-self"),
        ("", "node"),
        ("é" + "x" * 40, "x" * 32),
    ],
)
def test_every_host_name_gives_a_member_name(host_name, name):
    assert member_name_from(host_name) == name and is_member_name(name)
