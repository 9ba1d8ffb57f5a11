"""Leaves on real hosts, which have connection limits and relays."""

import pytest

from dep2p import Identity, InviteTerms, Limits, Node, Realm
from tests.node.realm.realm_nodes import until

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]


def open_admin(**options):
    founder = Identity.generate()
    realm = Realm.governed("farm", admin=founder.peer_id, authority=Identity.generate())
    return Node.open(realm, identity=founder, **options)


def open_invited(invite, name, **options):
    return Node.open(Realm.from_invite(invite).realm.with_member_name(name), **options)


async def attached(node, hub):
    await until(lambda: hub.peer_id in node.membership().topology.hubs(), timeout_s=90)


async def refused_by(admin):
    await until(lambda: admin.counters().get("host_inbound_refused_connections_max"), timeout_s=90)


async def test_a_leaf_enrols_through_another_hub_while_the_inviter_is_full():
    async with (
        open_admin(limits=Limits(connections_max=1), relay="server") as admin,
        open_invited(await admin.governance().invite(), "hub") as hub,
    ):
        await until(lambda: any(each.addrs and each.state == "up" for each in admin.members()), timeout_s=90)
        async with open_invited(await admin.governance().invite(InviteTerms(is_leaf=True)), "pump") as pump:
            await attached(pump, hub)
            await refused_by(admin)
            assert "pump" in {each.name for each in admin.governance().ledger().members}
            assert [each.peer for each in admin.host.connections()] == [hub.peer_id]


async def test_a_leaf_that_the_only_hub_refuses_enrols_once_there_is_room():
    async with open_admin(limits=Limits(connections_max=1)) as admin, Node.open() as valve:
        invite = await admin.governance().invite(InviteTerms(uses=2, is_leaf=True))
        async with open_invited(invite, "pump") as pump:
            await attached(pump, admin)
            await valve.join_realm(Realm.from_invite(invite).realm)
            await refused_by(admin)
        await attached(valve, admin)


@pytest.mark.parametrize("relay", ["auto", "server"])
async def test_leaves_that_cannot_be_dialed_use_a_relay_that_has_no_public_address(relay):
    async def echo(request):
        return request.body

    async with open_admin(relay=relay) as hub:
        invite = await hub.governance().invite(InviteTerms(uses=2, is_leaf=True))
        async with (
            open_invited(await hub.governance().invite(), "desk") as desk,
            open_invited(invite, "pump", listen=[]) as pump,
            open_invited(invite, "valve", listen=[]) as valve,
        ):
            valve.on_request("echo")(echo)
            await until(lambda: sum(bool(each.addrs) for each in hub.members()) == 3, timeout_s=90)
            assert await pump.request("valve", "echo", b"open", timeout_s=60) == b"open"
            assert not desk.host.network_state().reservations
            (held,) = valve.host.network_state().reservations
            serving = hub if held.relay == hub.peer_id else desk
            assert serving.host.network_state().service.is_local == (relay == "auto")
