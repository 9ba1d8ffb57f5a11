"""Validators and short subscriptions silence no member. A member that is cut off is told."""

from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import Identity, InviteTerms, MemberTerms, Realm
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from tests.node.pubsub.star import Star, each_once, open_star

leaves_and_full_members = pytest.mark.parametrize("leaf", [True, False])


@pytest.mark.long_except("False")
@leaves_and_full_members
async def test_a_program_that_subscribes_for_each_request_loses_no_publish(autojump_clock, leaf):
    async with open_star() as star:
        web, alarms = await star.add(leaf=leaf), await star.read(star.hub, "alarms")
        await trio.sleep(3)

        async def await_reply(topic):
            async with web.subscribe(topic):
                await trio.sleep(0.05)

        for second in range(6):
            for number in range(300):
                star.nursery.start_soon(await_reply, f"reply.{second}.{number}")
                await trio.sleep(1 / 300)
            await web.publish("alarms", b"%d" % second)
            await trio.sleep(0.02)
            assert alarms == each_once(second + 1)
        assert not star.hub.counters().get("pubsub_peers_held_control_rate")


async def test_a_leaf_with_a_validator_still_hears_its_hub(autojump_clock):
    async with open_star() as star:
        strict, author = await star.add(leaf=True), await star.add(leaf=True)
        (await strict.join("chat")).add_validator(lambda message: message.body != b"spam")
        chat, alarms = await star.read(strict, "chat"), await star.read(strict, "alarms")
        await trio.sleep(5)
        for number in range(10):
            await author.publish("chat", b"spam")
            await author.publish("chat", b"%d" % number)
            await star.hub.publish("alarms", b"%d" % number)
            await trio.sleep(1)
        assert chat == alarms == each_once(10)


async def test_an_author_of_rejected_messages_is_cut_off_and_both_ends_say_so(autojump_clock):
    async with open_star() as star:
        strict, author, checked = await star.add(), await star.add(), []
        (await strict.join("chat")).add_validator(lambda message: bool(checked.append(message)))
        for node in (strict, star.hub):  # the hub has no validator, and forwards it all
            await star.read(node, "chat")
        await trio.sleep(5)
        for _ in range(50):
            await author.publish("chat", b"spam")
            await trio.sleep(0.1)
        assert 0 < len(checked) < 10
        (own,), (other,) = strict.realms()[0].problems, author.realms()[0].problems
        assert own.startswith(f"{author.peer_id} is graylisted")
        assert other.startswith(f"{strict.peer_id} has graylisted this node")
        assert author.counters()["pubsub_router_drop_graylisted_by_a_member"] >= 1
        assert not star.hub.realms()[0].problems
        await trio.sleep(300)
        assert strict.realms()[0].problems == author.realms()[0].problems == ()


@leaves_and_full_members
async def test_forwarded_spam_crowds_no_good_author_out_of_a_slow_validator(autojump_clock, leaf):
    async def look_up(message):
        await trio.sleep(0.5)
        return message.body != b"spam"

    async def spam():
        while True:
            for _ in range(4):
                await faulty.publish("chat", b"spam")
            await trio.sleep(0.1)

    async with open_star() as star:
        strict, good, faulty = [await star.add(leaf=leaf) for _ in range(3)]
        (await strict.join("chat")).add_validator(look_up, concurrency=8)
        chat, _ = await star.read(strict, "chat"), await star.read(star.hub, "chat")
        await trio.sleep(6)
        star.nursery.start_soon(spam)
        await trio.sleep(3)
        for number in range(15):
            await good.publish("chat", b"%d" % number)
            await trio.sleep(0.37)
        await trio.sleep(2)
        assert chat == each_once(15)


async def test_a_device_behind_a_restricted_hub_reaches_that_hub_s_neighbour(autojump_clock):
    async def add(realm, host=None, **options):
        star.realm = realm
        node = await star.add(host, **options)
        await trio.sleep(5)
        return node

    async def invited(**terms):
        return Realm.from_invite(await hub.governance().invite(InviteTerms(member=MemberTerms(**terms)))).realm

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        star, authority = Star(stack), Identity.generate()
        star.nursery, first, last = nursery, star.network.host(), star.network.host()
        hub = await add(Realm.governed("team", admin=first.peer_id, authority=authority), first)
        second = await add(await invited())
        await hub.governance().admit(second.peer_id, MemberTerms(role=Role.ADMIN), authority=authority)
        gateway = await add(await invited(rights=RightSet.parse("subscribe:all")))
        server = await add(await invited(), intermittent=True)  # or the device may prefer it as its hub
        for other in (hub, second):
            star.network.partition(last.peer_id, other.peer_id, direct_only=True)
        for node in (gateway, server):
            await star.read(node, "all")
        alarms = await star.read(server, "alarms")
        await trio.sleep(5)
        device = await add((await invited()).with_bootstrap(gateway.listen_addrs()), last, leaf=True)
        await trio.sleep(10)
        assert device.membership().topology.hubs() == (gateway.peer_id,)
        for number in range(5):
            await device.publish("alarms", b"%d" % number)
            await trio.sleep(1)
        assert alarms == each_once(5)
        nursery.cancel_scope.cancel()
