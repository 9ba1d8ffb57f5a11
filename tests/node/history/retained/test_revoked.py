"""A member sets values after its removal, at a keeper that does not know of it yet."""

import pytest
import trio

from dep2p import HistoryGap, Identity, InviteTerms, MemberTerms, Node, Realm, RightSet, TopicMessage
from tests.node.history.capture.repair_setup import cut_off
from tests.node.history.capture.repair_setup import network as network
from tests.node.history.retained.retained_setup import kept


@pytest.mark.parametrize("is_removed", [True, False], ids=["of the member", "of its right"])
async def test_keepers_and_subscribers_return_to_the_values_from_before_the_removal(
    autojump_clock, network, is_removed
):
    hosts = [network.host() for _ in range(3)]

    def start(host, realm, *addrs):
        return Node.open(realm, host=host, identity=host.identity, bootstrap=addrs)

    async with start(hosts[0], Realm.governed("test", admin=hosts[0].peer_id, authority=Identity.generate())) as admin:
        invite = Realm.from_invite(await admin.governance().invite(InviteTerms(uses=2))).realm, *admin.listen_addrs()
        async with start(hosts[1], *invite) as site, start(hosts[2], *invite) as device:
            await trio.sleep(5)
            for node in (admin, site):
                node.services().retained.keep()
            before = {"door": b"locked", "alarm": b"on", "lamp": b"off"}
            for topic, body in before.items():
                await device.publish(topic, body, retain=True)
            async with site.subscribe("*", retained=True) as messages:
                await trio.sleep(10)
                await cut_off(network, admin, [site, device])
                if is_removed:
                    await admin.governance().remove(device.peer_id)
                else:
                    await admin.governance().admit(device.peer_id, MemberTerms(rights=RightSet.parse("publish:other")))
                await trio.sleep(10)
                for topic, body in {"door": b"open", "alarm": b"", "new": b"1"}.items():
                    await device.publish(topic, body, retain=True)
                await trio.sleep(5)
                assert kept(site) == {"door": b"open", "lamp": b"off", "new": b"1"}
                network.heal()
                await trio.sleep(90)
                messages.close()
                items = [each async for each in messages]
            assert kept(site) == kept(admin) == before
            assert {each.topic: each.body for each in items if isinstance(each, TopicMessage)} == before | {"new": b""}
            assert any(isinstance(each, HistoryGap) for each in items)
