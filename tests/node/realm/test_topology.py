"""Connections follow need, presence belongs to the realm, and a leaf holds only the members that it needs."""

from collections import Counter
from dataclasses import replace

import pytest
import trio

from dep2p.errors import PeerNotFoundError, RequestTimeoutError
from dep2p.identity import Identity
from dep2p.protocols.netcheck.state import NetworkState, RelayService
from dep2p.protocols.realm import lookups, spares
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.statement import ServiceOffer
from tests.node.realm.realm_nodes import OTHER, TEAM, realm_nodes, until


async def join(nodes, via=None, *, relay=False, leaf=False, hidden=False, **options):
    host = nodes.network.host(Identity((len(nodes.responders) + 1).to_bytes(32, "big")))
    if relay:
        host.network_said = NetworkState(service=RelayService(True, "members", 0, 0, 0, 0))
    if hidden or leaf:
        host.listen_addrs = list
    realm = replace(TEAM.with_bootstrap([via.host.addr] if via else []), is_leaf=leaf)
    return await nodes.add(realm, host=host, **options)


async def chain(nodes, count):
    members = [await join(nodes)]
    while len(members) < count:
        members.append(await join(nodes, members[-1]))
        await trio.sleep(0.5)
    await trio.sleep(60)
    return members


async def fleet(nodes, count):
    first = await join(nodes, relay=True)
    hubs = [first, await join(nodes, first, relay=True)]
    await trio.sleep(1)
    leaves = [await join(nodes, first, leaf=True) for _ in range(count)]
    await trio.sleep(40)
    return hubs, leaves


def neighbours(node):
    return {each.peer for each in node.host.connections()}


def all_up(members):
    return all(one.state(other) == "up" for one in members for other in members if one is not other)


@pytest.mark.long
async def test_equal_members_meet_at_two_hubs_and_survive_the_loss_of_both(autojump_clock):
    async with realm_nodes() as nodes:
        members = await chain(nodes, 13)
        for _ in range(2):
            hubs = [each for each in members if each.membership.topology.is_hub]
            assert len(hubs) == 2 and all_up(members)
            members = [each for each in members if each not in hubs]
            assert all(neighbours(each) == {hub.host.peer_id for hub in hubs} for each in members)
            assert not any("down" in one.kinds(other) for one in members for other in members)
            for hub in hubs:
                hub.host.kill()
            await trio.sleep(60)
            assert all(each.state(hub) == "down" for each in members for hub in hubs)


async def test_a_connection_lasts_while_it_is_used_or_held_or_another_realm_needs_it(autojump_clock):
    async with realm_nodes() as nodes:
        one, idle, held, used, shared, *_ = [e for e in await chain(nodes, 11) if not e.membership.topology.is_hub]
        used.host.set_stream_handler("/app", lambda stream: stream.read())
        stream = await (await one.connect(used)).open_stream("/app")
        one.membership.topology.hold(held.host.peer_id, "test")
        await one.connect(held)
        await one.connect(idle)
        second = await nodes.add(OTHER, host=one.host)
        lasting = await second.connect(await nodes.add(OTHER, host=shared.host))
        await trio.sleep(120)
        assert [each.host.peer_id in neighbours(one) for each in (idle, held, used)] == [False, True, True]
        stream.reset()
        one.membership.topology.release(held.host.peer_id, "test")
        await until(lambda: len(neighbours(one)) == 3)
        assert not lasting.is_closed and one.kinds(idle) == ["joined", "up"]
        idle.host.kill()
        await until(lambda: one.state(idle) == "down", timeout_s=20)
        with pytest.raises(PeerNotFoundError):
            await one.connect(idle)
        back = await nodes.add(TEAM.with_bootstrap([used.host.addr]), identity=idle.host.identity)
        await until(lambda: any(each.direction == "outbound" for each in one.host.connections(back.host.peer_id)))


async def test_the_halves_of_a_partition_find_each_other_again(autojump_clock):
    async with realm_nodes() as nodes:
        members = await chain(nodes, 12)
        members.sort(key=lambda each: each.membership.topology.is_hub)
        for one in members[:5]:
            for other in members[5:]:
                await one.host.disconnect(other.host.peer_id)
                await other.host.disconnect(one.host.peer_id)
                nodes.network.partition(one.host.peer_id, other.host.peer_id)
        await trio.sleep(120)
        assert all_up(members[:5]) and all_up(members[5:]) and members[0].state(members[5]) == "down"
        nodes.network.heal()
        await trio.sleep(90)
        assert all_up(members)


async def test_leaves_spread_over_the_hubs_hold_only_those_and_fail_over(autojump_clock):
    async with realm_nodes() as nodes:
        hubs, leaves = await fleet(nodes, 20)
        assert all(len(neighbours(each)) == 1 and len(each.membership.members()) == 2 for each in leaves)
        shares = Counter(each.membership.topology.hubs() for each in leaves)
        assert len(shares) == 2 and min(shares.values()) >= 5
        assert all(hub.state(each) == "up" for hub in hubs for each in leaves)
        assert len(await leaves[0].membership.peers_up()) == 21
        hubs[0].host.kill()
        await until(lambda: all(hubs[1].membership.topology.is_attached(each.host.peer_id) for each in leaves))
        hubs[1].host.kill()
        with pytest.raises(PeerNotFoundError, match="no hub"):
            await leaves[0].membership.peers_up()


async def test_a_leaf_hears_nothing_of_idle_time_or_of_other_leaves(autojump_clock):
    async with realm_nodes() as nodes:
        hubs, (leaf, other) = await fleet(nodes, 2)
        ends, post = [], nodes.network.post
        nodes.network.post = lambda *args: (ends.extend(args[:2]), post(*args))
        await join(nodes, hubs[0], leaf=True)
        await other.membership.leave()
        await trio.sleep(600)
        assert ends and leaf.host.peer_id not in ends


async def test_a_leaf_follows_what_it_has_looked_up_until_it_stops_asking(autojump_clock, monkeypatch):
    monkeypatch.setattr(spares, "SPARES_MAX", 0)
    monkeypatch.setattr(lookups, "QUERY_IDLE_S", 60)
    async with realm_nodes() as nodes:
        hubs, (leaf,) = await fleet(nodes, 1)
        server, host = await join(nodes, hubs[0]), await join(nodes, hubs[0])
        host.membership.announce("$dep2p/kind", ["jobs"])
        await leaf.membership.look_up(MemberQuery("service", "resize"))
        server.membership.set_services([ServiceOffer("resize", "workers", "", "")])
        await until(lambda: leaf.state(server) == "up")
        assert list(leaf.membership.offers.offers("resize")) == [server.host.peer_id] and leaf.state(host) is None
        await leaf.membership.look_up(MemberQuery("group", "jobs", "$dep2p/kind"))
        assert leaf.membership.announced("$dep2p/kind") == {"jobs": [host.host.peer_id]}
        await server.membership.leave()
        await until(lambda: not leaf.membership.offers.offers("resize"))
        await trio.sleep(90)
        assert len(leaf.membership.members()) == 2
        await leaf.membership.connect(host.host.peer_id)


async def test_a_member_without_an_address_is_asked_to_dial_back(autojump_clock):
    async with realm_nodes() as nodes:
        hubs, leaves = await fleet(nodes, 4)
        desk = await join(nodes, hubs[0])
        await trio.sleep(2)
        for leaf in leaves:
            assert (await desk.membership.connect(leaf.host.peer_id)).direction == "inbound"
        await until(lambda: len(neighbours(desk)) == 2)


@pytest.mark.parametrize("leaf", [False, True])
async def test_a_member_that_is_up_before_it_has_an_address_is_dialed_when_that_arrives(autojump_clock, leaf):
    async def reserve():
        await trio.sleep(0.5)
        del newcomer.host.listen_addrs
        newcomer.membership._look_at_addrs()

    async with realm_nodes() as nodes, trio.open_nursery() as nursery:
        hubs, _ = await fleet(nodes, 0)
        caller, newcomer = await join(nodes, hubs[0], hidden=True, leaf=leaf), await join(nodes, hubs[0], hidden=True)
        await trio.sleep(40)
        nursery.start_soon(reserve)
        assert (await caller.membership.connect(newcomer.host.peer_id)).direction == "outbound"


async def test_a_new_leaf_dials_the_hubs_of_its_invite_one_at_a_time(autojump_clock):
    async with realm_nodes() as nodes:
        hubs, _ = await fleet(nodes, 0)
        invited = replace(TEAM.with_bootstrap([each.host.addr for each in hubs]), is_leaf=True)
        leaf = await nodes.add(invited)
        await trio.sleep(2)
        (favourite,) = neighbours(leaf)
        leaf.host.kill()
        nodes.network.find(favourite).kill()
        leaf = await nodes.add(invited, identity=leaf.host.identity)
        await until(leaf.membership.topology.hubs, timeout_s=12)


async def test_a_leaf_without_news_of_the_ledger_dials_its_spare_hub_once_an_hour(autojump_clock, monkeypatch):
    async with realm_nodes() as nodes:
        hubs, (leaf,) = await fleet(nodes, 1)
        (spare,) = {each.host.peer_id for each in hubs} - neighbours(leaf)
        met = []
        leaf.membership.subscribe_verified(lambda connection: met.append(connection.peer))
        monkeypatch.setattr(type(leaf.membership.admission), "is_stale", True)
        await trio.sleep(3_800)
        assert met == [spare, spare] and spare not in neighbours(leaf)


async def test_hubs_find_a_member_that_is_down_and_cannot_dial_them(autojump_clock):
    async def no_route(*_args, **_options):
        raise PeerNotFoundError("no route")

    async with realm_nodes() as nodes:
        members = await chain(nodes, 11)
        lost = next(each for each in members if not each.membership.topology.is_hub)
        lost.host.dial = no_route
        for peer in neighbours(lost):
            await lost.host.disconnect(peer)
        await trio.sleep(60)
        assert all_up(members)


@pytest.mark.parametrize("timeout_s", [4, None], ids=["given up", "failed"])
async def test_a_member_that_is_up_but_cannot_be_connected_to_is_a_problem_until_it_can(autojump_clock, timeout_s):
    async with realm_nodes() as nodes:
        hubs, (leaf,) = await fleet(nodes, 1)
        desk, peer = await join(nodes, hubs[0]), leaf.host.peer_id
        desk.host.uses_relays = False
        nodes.network.partition(desk.host.peer_id, peer)
        await until(lambda: desk.state(leaf) == "up")
        with trio.move_on_after(0.1):
            await desk.membership.connect(peer)
        assert not desk.membership.problems()
        with pytest.raises((PeerNotFoundError, RequestTimeoutError)):
            await desk.membership.connect(peer, timeout_s=timeout_s)
        (problem,) = desk.membership.problems()
        assert peer in problem.text and 'relay = "server"' in problem.text
        nodes.network.heal()
        await leaf.connect(desk)
        await until(lambda: not desk.membership.problems(), timeout_s=5)
