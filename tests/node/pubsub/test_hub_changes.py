"""Topics and presence while leaves move, and while hubs and members die, freeze or are removed."""

import shutil
from contextlib import suppress

import pytest
import trio

from dep2p import Lagged, MemberTerms, NoPeersSubscribedError
from dep2p.protocols.realm import hub_choice
from tests.node.pubsub.hub_changes_setup import hubs_of, open_site, two_hubs, up_at
from tests.node.pubsub.nodes import until


async def test_leaves_that_move_to_a_new_hub_lose_no_message(autojump_clock, monkeypatch):
    monkeypatch.setattr(hub_choice, "REBALANCE_S", 3)
    async with open_site() as site:
        first = await site.add()
        one, other = [await site.add(first, leaf=True) for _ in range(2)]
        readers = [await site.read(each, "flow") for each in (first, other)]
        site.network.latency_s = 0.4
        site.nursery.start_soon(lambda: site.add(first, relay=True))
        for number in range(250):
            await one.publish("flow", b"%d" % number)
            await trio.sleep(0.2)
        await trio.sleep(5)
        assert hubs_of(one) == hubs_of(other) == (site.nodes[-1].peer_id,)
        assert [sorted(set(range(250)) - set(each)) for each in readers] == [[], []]
        assert [len(each) for each in readers] == [250, 250]


@pytest.mark.long_except("killed-author")
@pytest.mark.parametrize("side", [0, 1], ids=["author", "reader"])
@pytest.mark.parametrize("end", ["killed", "removed"])
async def test_what_is_lost_with_a_hub_is_counted_and_nothing_reliable_is_lost(autojump_clock, end, side):
    async with open_site() as site:
        hubs, (author, reader) = await two_hubs(site)
        plain, reliable, accepted = await site.read(reader, "plain"), await site.read(reader, "reliable"), 0
        for number in range(60):
            if number == 10 and end == "killed":
                hubs[side].host.kill()
            elif number == 10:
                await site.nodes[0].governance().remove(hubs[side].peer_id)
            with suppress(NoPeersSubscribedError):
                await author.publish("plain", b"%d" % number)
                accepted += 1
            await author.publish_reliably("reliable", b"%d" % number)
            await trio.sleep(0.1)
        await trio.sleep(90)
        assert hubs_of(author) == hubs_of(reader) == (hubs[1 - side].peer_id,)
        assert sorted(each for each in reliable if isinstance(each, int)) == list(range(60))
        assert sum(each.count if isinstance(each, Lagged) else 1 for each in plain) == accepted
        assert {author.peer_id, reader.peer_id} <= up_at(site.nodes[0])


async def test_a_removed_leaf_is_no_longer_up_subscribed_or_heard(autojump_clock):
    async with open_site() as site:
        hubs, (staying, removed) = await two_hubs(site)
        heard, told = await site.read(staying, "up"), await site.read(removed, "down")
        await removed.publish("up", b"0")
        await (await staying.publish_reliably("down", b"0")).wait()
        await site.nodes[0].governance().remove(removed.peer_id)
        await trio.sleep(5)
        for node in (staying, *hubs):
            assert removed.peer_id not in up_at(node)
            for publish in (node.publish, node.publish_reliably):
                with pytest.raises(NoPeersSubscribedError):
                    await publish("down", b"1")
        assert heard == told == [0]


async def test_topics_cross_a_chain_of_three_hubs(autojump_clock):
    async with open_site() as site:
        centre = await site.add(relay=True)
        east = await site.add(centre)
        west = await site.add(centre, cut_from=[east])
        author = await site.add(east, leaf=True, cut_from=[centre, west])
        reader = await site.add(west, leaf=True, cut_from=[centre, east, author])
        await trio.sleep(30)
        got = await site.read(reader, "flow")
        assert reader.peer_id in await author.membership().peers_up()
        await author.publish("flow", b"0")
        await until(lambda: got == [0])
        assert not any(each.membership().topology.problems() for each in site.nodes)
        assert {each.peer: each.kind for each in east.members()}[author.peer_id] == "leaf"
        assert {each.peer: each.kind for each in author.members()}[east.peer_id] == "hub"
        assert [each.realms()[0].member_kind for each in (centre, west, reader)] == ["hub", "hub", "leaf"]


async def test_topics_cross_between_hubs_that_only_a_member_connects(autojump_clock):
    async with open_site() as site:
        hubs, (author, reader) = await two_hubs(site)
        got = await site.read(reader, "flow")
        site.network.partition(hubs[0].peer_id, hubs[1].peer_id)
        for one, other in (hubs, hubs[::-1]):
            await one.host.disconnect(other.peer_id)
        await trio.sleep(90)
        await author.publish("flow", b"0")
        await until(lambda: got == [0])


async def test_a_leaf_that_restarts_finds_a_hub_that_its_invite_does_not_name(autojump_clock, tmp_path):
    async with open_site() as site:
        first = await site.add(relay=True)
        async with trio.open_nursery() as inner:
            outer, site.nursery = site.nursery, inner
            leaf = await site.add(first, leaf=True, data_dir=tmp_path)
            site.nursery = outer
            second = await site.add(first, relay=True)
            await trio.sleep(30)
            realm = leaf.membership().realm
            inner.cancel_scope.cancel()
        leaf.host.kill()
        first.host.kill()
        leaf = await site.start(site.network.host(leaf.identity), realm, data_dir=tmp_path)
        await until(lambda: hubs_of(leaf) == (second.peer_id,), within_s=60)


async def test_a_leaf_that_returns_from_a_power_cut_is_reached_although_its_old_connection_lingers(autojump_clock):
    async with open_site() as site:
        _, (author, reader) = await two_hubs(site)
        await site.read(reader, "flow")
        await (await author.publish_reliably("flow", b"0")).wait()
        reader.host.vanish()
        reader = await site.start(site.network.host(reader.identity), reader.membership().realm)
        got = await site.read(reader, "flow")
        await trio.sleep(15)
        await author.publish("flow", b"1")
        await until(lambda: got == [1])


async def test_subscriptions_return_with_the_only_hub_and_ended_ones_do_not(autojump_clock, tmp_path):
    async with open_site() as site:
        hub = await site.add(data_dir=tmp_path / "before")
        author, reader = [await site.add(hub, leaf=True) for _ in range(2)]
        got = await site.read(reader, "flow")
        async with reader.subscribe("ended"):
            await trio.sleep(2)
            await author.publish("ended", b"0")
            await (await author.publish_reliably("flow", b"0")).wait()
            hub.host.kill()
            await trio.sleep(60)
        await author.publish_reliably("flow", b"1")
        data_dir = shutil.copytree(tmp_path / "before", tmp_path / "after")
        await site.start(site.network.host(hub.identity), hub.membership().realm, data_dir=data_dir)
        await trio.sleep(60)
        await author.publish("flow", b"2")
        await until(lambda: got == [0, 1, 2])
        with pytest.raises(NoPeersSubscribedError):
            await author.publish("ended", b"1")


async def test_a_member_that_dials_a_leaf_leaves_its_topics_to_the_hub(autojump_clock):
    async with open_site() as site:
        _, (leaf, _) = await two_hubs(site)
        await trio.sleep(60)
        await site.nodes[0].connect(leaf.peer_id)
        await trio.sleep(2)
        assert tuple(leaf.pubsub().peers()) == hubs_of(leaf)


async def test_a_leaf_that_starts_offline_keeps_reliable_messages_for_a_name_that_it_has_used(autojump_clock, tmp_path):
    async with open_site() as site:
        hub = await site.add(relay=True)
        server = await site.add(hub, leaf=True)
        await hub.governance().admit(server.peer_id, MemberTerms(name="server"))
        leaf = await site.add(hub, leaf=True, data_dir=tmp_path / "before")
        got = await site.read(server, "flow")
        await (await leaf.publish_reliably("flow", b"0", critical_peers=["server"])).wait()
        await trio.sleep(60)
        leaf.host.kill()
        for other in (hub, server):
            site.network.partition(leaf.peer_id, other.peer_id)
        data_dir = shutil.copytree(tmp_path / "before", tmp_path / "after")
        leaf = await site.start(site.network.host(leaf.identity), leaf.membership().realm, data_dir=data_dir)
        with trio.fail_after(30):
            for number in range(1, 20):
                await leaf.publish_reliably("flow", b"%d" % number, critical_peers=["server"])
        site.network.heal()
        await until(lambda: sorted(got) == list(range(20)), within_s=120)


@pytest.mark.long_except("down")
@pytest.mark.parametrize("favourite", ["busy", "down"])
async def test_a_starting_leaf_moves_to_its_favourite_hub_only_if_that_was_down(autojump_clock, monkeypatch, favourite):
    monkeypatch.setattr(hub_choice, "REBALANCE_S", 3)
    async with open_site() as site:
        hubs, (leaf, _) = await two_hubs(site)
        monkeypatch.setattr(hub_choice, "SETTLING_S", 0)  # a busy hub answers after it
        realm = leaf.membership().realm.with_bootstrap([addr for hub in hubs for addr in hub.listen_addrs()])
        leaf.host.kill()
        for other in [leaf] if favourite == "busy" else site.nodes:
            site.network.partition(hubs[0].peer_id, other.peer_id)
            await other.host.disconnect(hubs[0].peer_id)
            await hubs[0].host.disconnect(other.peer_id)
        await trio.sleep(30)
        leaf = await site.start(site.network.host(leaf.identity), realm)
        await until(lambda: hubs_of(leaf) == (hubs[1].peer_id,), within_s=60)
        await trio.sleep(20)
        site.network.heal()
        await trio.sleep(150)
        assert hubs_of(leaf) == (hubs[favourite == "busy"].peer_id,)
