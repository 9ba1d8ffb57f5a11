"""A new realm has a ledger from its first moment, and its members meet quickly when they are alone."""

from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import Identity, Node, Realm
from dep2p.calls.credentials import awaiting_founder, founded_by, stored_realm
from dep2p.errors import GovernanceError, RealmFileError
from dep2p.protocols.rights.roles import Role
from dep2p.testing import MemoryHost, MemoryNetwork
from tests.node.realm.ledger.governance_setup import invite, meshed, refused
from tests.node.realm.realm_nodes import realm_nodes

DAY_S = 86_400


async def test_a_plain_invite_admits_one_member_within_a_day(autojump_clock):
    async with realm_nodes() as nodes:
        host = nodes.network.host()
        ann = await nodes.add(founded_by(Realm.generate("team"), host.identity), host=host)
        used, late = await invite(ann), await invite(ann)
        bob = await nodes.add(used)
        await meshed(ann, bob)
        roles = {each.peer: each.role for each in ann.membership.governance.ledger().members}
        assert roles == {ann.host.peer_id: Role.ADMIN, bob.host.peer_id: Role.MEMBER}
        with pytest.raises(GovernanceError, match="not an admin"):
            await bob.membership.governance.remove(ann.host.peer_id)
        bob.host.kill()
        (await refused(nodes, used, "used")).host.kill()
        autojump_clock.jump(DAY_S + 1)
        await refused(nodes, late, "expired")


def test_only_the_stored_file_asks_for_a_founder(tmp_path):
    awaiting_founder(Realm.generate("team")).save(path := tmp_path / "team.realm")
    assert stored_realm(path).awaits_founder and not Realm.from_psk_file(path).awaits_founder


@pytest.mark.parametrize("has_data_dir", [False, True])
async def test_the_founders_file_is_refused_at_once_on_another_node(autojump_clock, tmp_path, has_data_dir):
    realm, host = founded_by(Realm.generate("team"), Identity.generate()), MemoryNetwork().host()
    async with Node.open(host=host, identity=host.identity, data_dir=tmp_path if has_data_dir else None) as node:
        with pytest.raises(RealmFileError, match="--shared-secret"):
            await node.join_realm(realm)


async def test_an_invite_without_limits_must_be_asked_for(autojump_clock):
    host = MemoryNetwork().host()
    async with Node.open(Realm.generate("team"), host=host, identity=host.identity) as node:
        with pytest.raises(GovernanceError, match="shared_secret=True"):
            node.invite()
        assert Realm.from_invite(node.invite(shared_secret=True)).realm.ticket is None


class Laptops(MemoryNetwork):
    """Three members that keep their addresses over restarts."""

    def __init__(self, folder, *, is_governed):
        super().__init__(latency_s=0.01)
        self._folder, self.keys = folder, [Identity.generate() for _ in range(3)]
        founder = self.keys[0]
        governed = Realm.governed("team", admin=founder.peer_id, authority=Identity.generate())
        self.realms = [governed if is_governed else founded_by(Realm.generate("team"), founder)]

    def plug_in(self, number):
        host = self._hosts[self.keys[number].peer_id] = MemoryHost(self, self.keys[number], number + 1)
        return host

    def open(self, number):
        host = self.plug_in(number)
        return Node.open(self.realms[number], host=host, identity=host.identity, data_dir=self._folder / str(number))

    async def meet_and_part(self):
        """Afterwards all are off, and dials of the founder hang."""
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(self.open(0))]
            for number in (1, 2):
                self.realms.append(Realm.from_invite(await nodes[0].governance().invite()).realm)
                nodes.append(await stack.enter_async_context(self.open(number)))
            await trio.sleep(40)
            for each in nodes:
                each.host.kill()
        await trio.sleep(70)
        self.plug_in(0)
        for other in self.keys[1:]:
            self.partition(self.keys[0].peer_id, other.peer_id)


@pytest.mark.parametrize(("is_governed", "least_s", "most_s"), [(False, 3, 6), (True, 29, 35)])
async def test_two_members_that_meet_alone_wait_long_only_in_a_governed_realm(
    autojump_clock, tmp_path, is_governed, least_s, most_s
):
    laptops = Laptops(tmp_path, is_governed=is_governed)
    await laptops.meet_and_part()
    async with laptops.open(1) as bob, laptops.open(2) as carol:
        began_s = trio.current_time()
        while not any(each.peer == bob.peer_id and each.state == "up" for each in carol.members()):  # noqa: ASYNC110
            await trio.sleep(0.1)
        assert least_s <= trio.current_time() - began_s <= most_s


@pytest.mark.parametrize("publisher", ["the returning one", "the waiting one"])
async def test_a_publish_on_either_side_waits_for_the_admission(autojump_clock, tmp_path, publisher):
    laptops = Laptops(tmp_path, is_governed=False)
    await laptops.meet_and_part()
    async with laptops.open(1) as bob:
        await bob.publish("earlier", b"alone", on_no_peers="ok")
        await trio.sleep(100)
        async with laptops.open(2) as carol:
            author, reader = (carol, bob) if publisher == "the returning one" else (bob, carol)
            async with reader.subscribe("chat") as messages:
                await trio.sleep(1 if author is bob else 0)
                with trio.fail_after(10):
                    await author.publish("chat", b"hello")
                    assert (await anext(aiter(messages))).body == b"hello"


async def test_a_lone_nodes_publish_waits_for_a_member_that_is_still_on_hold(autojump_clock, tmp_path):
    laptops, got = Laptops(tmp_path, is_governed=False), []

    async def keep(message):
        got.append(message.body)

    await laptops.meet_and_part()
    async with laptops.open(1) as bob:
        await bob.publish("earlier", b"alone", on_no_peers="ok")
        await trio.sleep(100)
        async with laptops.open(2) as carol:
            carol.on_message("chat")(keep)
            await trio.sleep(1)
            assert all(each.state != "up" for each in carol.members())
            laptops.latency_s = 0.2  # the readers are then learnt well after the admission
            await bob.publish("chat", b"hello")
            assert bob.delivery().topics.discovery.is_starting  # more members may follow the first
            await trio.sleep(2)
    assert got == [b"hello"]


async def test_a_publish_does_not_wait_for_an_admission_that_takes_the_full_time(autojump_clock, tmp_path):
    laptops = Laptops(tmp_path, is_governed=True)
    await laptops.meet_and_part()
    async with laptops.open(1) as bob, bob.subscribe("readings"):
        await trio.sleep(100)
        async with laptops.open(2):
            for _ in range(20):
                with trio.fail_after(4):
                    await bob.publish("readings", b"21.5")
                await trio.sleep(1)


async def test_a_realm_with_a_ledger_has_no_invite_without_limits(autojump_clock):
    host = MemoryNetwork().host()
    async with Node.open(founded_by(Realm.generate("team"), host.identity), host=host, identity=host.identity) as node:
        with pytest.raises(GovernanceError, match="no longer admits"):
            node.invite(shared_secret=True)
