"""History and retained values across an open realm's first rotation, before which no author has a certificate."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from dep2p import Identity, InviteTerms, MemberTerms, Node, Realm, RightSet, TopicMessage
from dep2p.node.history.past_rights import could_publish
from dep2p.node.history.retained.checks import AuthorWatch
from dep2p.testing import MemoryNetwork
from dep2p.types import peer_id_bytes
from tests.node.history.capture.repair_setup import add_copy, cut_off, stored
from tests.node.history.capture.rights_setup import read_bodies
from tests.node.history.retained.retained_setup import kept, read
from tests.outboxes import with_outbox

STORE = MemberTerms(rights=RightSet.parse("queue-host,subscribe"))


class Team:
    def __init__(self, stack):
        self.network, self._stack, self._realm = MemoryNetwork(), stack, Realm.generate("team")

    async def start(self, *known, realm=None, **options):
        host, addrs = self.network.host(), [addr for each in known for addr in each.listen_addrs()]
        opening = Node.open(
            realm or self._realm, host=host, identity=host.identity, bootstrap=addrs, **with_outbox(options)
        )
        node = await self._stack.enter_async_context(opening)
        await trio.sleep(5)
        return node

    async def invite(self, admin, **options):
        invite = await admin.governance().invite(InviteTerms(is_leaf=options.get("leaf", False)))
        return await self.start(admin, realm=Realm.from_invite(invite).realm, **options)


@asynccontextmanager
async def office_and_laptop():
    """Yield the realm, a member with a capture, and one that has published a message and a value."""
    async with AsyncExitStack() as stack:
        team = Team(stack)
        office = await team.start()
        laptop = await team.start(office)
        await add_copy(office)
        office.services().retained.keep()
        await publish(laptop, b"early")
        yield team, office, laptop


async def publish(node, body):
    await node.publish_reliably("sensors.a", body)
    await node.publish("door", body, retain=True)
    await trio.sleep(10)


@pytest.mark.parametrize("is_leaf", [False, True], ids=["full member", "leaf"])
async def test_the_first_removal_keeps_history_and_values(autojump_clock, is_leaf):
    async with office_and_laptop() as (team, office, laptop):
        earlier = await team.start(office, leaf=is_leaf)
        await office.governance().remove(laptop.peer_id)
        newcomer = await team.invite(office, leaf=is_leaf)
        for node in (office, earlier, newcomer):
            assert await read_bodies(node, durable=node.peer_id[-8:]) == [b"early"]
            assert await read(node) == {"door": b"early"}
        await add_copy(newcomer)
        assert await stored(newcomer) == [b"early"]


@pytest.mark.parametrize("rotates_first", [False, True])
async def test_what_is_published_after_a_first_removal_stays_out(autojump_clock, rotates_first):
    async with office_and_laptop() as (team, office, laptop):
        site = await team.start(office, laptop)
        leaf = await team.start(site, leaf=True)
        await add_copy(site)
        site.services().retained.keep()
        if rotates_first:
            await office.governance().rotate()
        async with leaf.subscribe("door", retained=True) as values:
            await trio.sleep(30)
            await cut_off(team.network, office, [site, laptop, leaf])
            await office.governance().remove(laptop.peer_id)
            await trio.sleep(30)
            await publish(laptop, b"late")
            assert (await stored(site), kept(site)) == ([b"early", b"late"], {"door": b"late"})
            team.network.heal()
            await trio.sleep(120)
            values.close()
            seen = [each.body async for each in values if isinstance(each, TopicMessage)]
            assert b"late" in seen and seen[-1] == b"early"
        assert await stored(office) == [b"early"]
        for node in (office, site, leaf):
            assert await read_bodies(node, since_s=3_600) == [b"early"]
            assert await read(node) == {"door": b"early"}


async def test_the_later_of_two_first_rotations_lets_nothing_in(autojump_clock):
    async with office_and_laptop() as (team, office, laptop):
        site = await team.start(office, laptop)
        await add_copy(site)
        await cut_off(team.network, office, [site, laptop])
        await office.governance().remove(laptop.peer_id)
        await trio.sleep(30)
        await publish(laptop, b"late")
        await site.governance().rotate()
        team.network.heal()
        await trio.sleep(120)
        assert site.membership().is_removed(laptop.peer_id) and await stored(site) == [b"early", b"late"]
        assert await read_bodies(site, since_s=3_600) == [b"early"]


async def test_values_are_checked_again_when_a_removal_arrives_after_the_rest_of_the_ledger(autojump_clock):
    async with office_and_laptop() as (_, office, _laptop):
        watch, author = AuthorWatch(office.services().retained._keepers), Identity.generate().peer_id
        watch.authors[peer_id_bytes(author)] = None
        await office.governance().rotate()
        assert watch.changed() and not watch.changed()
        await office.governance().remove(author)
        assert watch.changed() == {peer_id_bytes(author)}


async def test_a_copy_that_may_not_publish_vouches_only_for_a_removed_author(autojump_clock):
    async with office_and_laptop() as (team, office, laptop):
        reader, unlisted = await team.start(office), Identity.generate().peer_id
        await reader.governance().remove(laptop.peer_id)
        await reader.governance().admit(office.peer_id, STORE)
        guest = Identity.generate().peer_id
        await reader.governance().admit(guest, STORE)
        await reader.governance().remove(guest)
        await trio.sleep(10)
        assert await read_bodies(reader, since_s=3_600) == [b"early"]

        def vouches(witness, author):
            return could_publish(reader.membership(), author, "sensors.a", 1.0, witness.peer_id)

        assert [vouches(office, each) for each in (laptop.peer_id, unlisted, guest)] == [True, False, False]
        assert vouches(reader, unlisted)


async def test_a_governed_realm_has_no_time_without_certificates(autojump_clock):
    host = MemoryNetwork().host()
    realm = Realm.governed("team", admin=host.peer_id, authority=Identity.generate())
    async with Node.open(realm, host=host, identity=host.identity, outbox="memory") as admin:
        assert not could_publish(admin.membership(), Identity.generate().peer_id, "a", 1.0, admin.peer_id)


@pytest.mark.parametrize("rotation", ["never", "before the block", "after the block"])
async def test_what_a_blocked_member_publishes_afterwards_stays_out(autojump_clock, rotation):
    async with office_and_laptop() as (team, office, laptop):
        reader = await team.start(office)
        if rotation == "before the block":
            await office.governance().rotate()
        await reader.blocks.add(laptop.peer_id)
        await trio.sleep(10)
        await publish(laptop, b"late")
        await reader.blocks.add(laptop.peer_id, reason="a better reason")
        if rotation == "after the block":
            await office.governance().remove(laptop.peer_id)
            await trio.sleep(10)
        assert await read_bodies(reader, since_s=3_600) == ([] if rotation == "never" else [b"early"])
        assert await read(reader) == {"door": b"early"}


async def test_a_copy_keeps_for_other_members_what_its_own_node_blocks(autojump_clock):
    async with office_and_laptop() as (team, office, laptop):
        site, books = await team.start(office), await team.start(office)
        await add_copy(site)
        await office.governance().rotate()
        await trio.sleep(15)
        await office.blocks.add(laptop.peer_id)
        await trio.sleep(10)
        await (await laptop.publish_reliably("sensors.a", b"late", wait_for=1)).wait()
        await trio.sleep(180)
        await site.queues.of().delete("readings")
        await trio.sleep(10)
        assert await read_bodies(books, since_s=3_600) == [b"early", b"late"]
        assert await read_bodies(office, since_s=3_600) == [b"early"]
