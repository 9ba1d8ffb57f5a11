"""Busy topics have a mesh, and topics cross every connected realm."""

import os
from collections import Counter
from itertools import combinations, pairwise

import pytest
import trio

from dep2p import Node, Realm
from dep2p.errors import StreamClosedError
from dep2p.gossipsub.params import GossipParams
from dep2p.node.pubsub.send_queue import PeerQueue
from dep2p.node.realm import tunnels
from dep2p.types import peer_id_bytes
from tests.node.pubsub.hub_changes_setup import hubs_of, open_site, up_at
from tests.node.pubsub.nodes import until
from tests.node.pubsub.topologies_setup import echo, publish, read_all, realm_of
from tests.outboxes import with_outbox

PARAMS = GossipParams()


@pytest.mark.long_except("11")
@pytest.mark.timeout(1_000)
@pytest.mark.parametrize("count", [11, 18, 40, 200])
async def test_a_busy_topic_has_a_mesh_that_outlives_its_hubs_and_an_idle_one_has_none(
    autojump_clock, monkeypatch, count
):
    async with open_site() as site:
        nodes = await realm_of(site, count)
        got = await read_all(site, nodes)
        hubs = [each for each in nodes if each.pubsub().hubs.is_hub]
        others = [each for each in nodes if each not in hubs]
        assert not any(each.counters().get("pubsub_mesh_dials") for each in nodes)
        await publish(others, range(10))

        owners = {each.pubsub()._links.queue_of(peer): each for each in nodes for peer in each.pubsub().peers()}
        copies, first_s, put = Counter(), {}, PeerQueue.put_message

        def counted_put(queue, entry):
            """A node forwards to its mesh at once. Later copies answer IWANT, and come on top of a full mesh."""
            node, now_s = owners[queue], trio.current_time()
            is_answer = now_s > first_s.setdefault((node, entry.message.id), now_s)
            copies[node, entry.message.id, is_answer] += entry.message.author != peer_id_bytes(node.peer_id)
            return put(queue, entry)

        with monkeypatch.context() as patch:
            patch.setattr(PeerQueue, "put_message", counted_put)
            await publish(others, range(10, 14))
        (busiest, _, is_answer), most = copies.most_common(1)[0]
        assert most <= PARAMS.d_hi, (busiest in hubs, is_answer)
        assert all(PARAMS.d_lo <= len(each.topic_peers("flow").mesh) <= PARAMS.d_hi for each in nodes)

        for hub in hubs:
            hub.host.kill()
        await publish(others, range(14, 20))
        assert all(sorted(got[each]) == list(range(20)) for each in others)
        if count < 200:
            await trio.sleep(500)  # the last connections of the mesh close at about 400 s
            assert sum(len(each.host.connections()) for each in others) <= 6 * count


@pytest.mark.long
async def test_hubs_feed_each_of_two_meshes_that_cannot_reach_each_other(autojump_clock):
    async with open_site() as site:
        nodes = await realm_of(site, 16)
        others = [each for each in nodes if not each.pubsub().hubs.is_hub]
        for one in others[:7]:
            for other in others[7:]:
                site.network.partition(one.peer_id, other.peer_id, direct_only=True)
                await one.host.disconnect(other.peer_id)
                await other.host.disconnect(one.peer_id)
        got = await read_all(site, others)
        await publish(others, range(25))
        assert all(sorted(each) == list(range(25)) for each in got.values())
        assert all(len(each.topic_peers("flow").mesh) >= PARAMS.d_lo for each in others)


TWO_SITES = [*combinations(range(4), 2), *combinations(range(4, 8), 2)]
SHAPES = {
    "chain of 4": (4, list(pairwise(range(4))), ()),
    "chain of 10 with leaves": (10, list(pairwise(range(10))), (0, 9)),
    "ring": (7, [(0, 1), (1, 2), (2, 6), (0, 3), (3, 4), (4, 5), (5, 6)], ()),
    **{f"sites joined by {edge}": (8, [*TWO_SITES, edge], ()) for edge in [(1, 4), (2, 5), (3, 6)]},
    "two leaves": (2, [(0, 1)], (0, 1)),
    "chain of 4 leaves": (4, list(pairwise(range(4))), range(4)),
}


@pytest.mark.long_except("chain of 4")
@pytest.mark.parametrize("shape", SHAPES)
async def test_plain_and_reliable_messages_and_requests_cross_a_connected_realm(autojump_clock, shape):
    async with open_site() as site:
        author, *_, reader = await realm_of(site, *SHAPES[shape])
        got = (await read_all(site, [reader]))[reader]
        await author.publish("flow", b"0")
        await until(lambda: got == [0])
        for number in (1, 2):
            with trio.fail_after(60):
                await (await author.publish_reliably("flow", b"%d" % number)).wait()
        assert got == [0, 1, 2]
        author.on_request("echo")(echo)
        assert await reader.request(author.peer_id, "echo", b"hello") == b"hello"
        reader.host.kill()
        await trio.sleep(45)
        assert not any(reader.peer_id in [*up_at(each), *each.pubsub().peers("flow")] for each in site.nodes[:-1])


async def test_leaves_carry_topics_only_until_they_know_a_hub_and_then_keep_its_messages(autojump_clock):
    async with open_site() as site:
        author, reader = await realm_of(site, *SHAPES["two leaves"])
        hub = await site.start(
            site.network.host(),
            Realm.from_psk(author.realm().psk, "farm"),
            bootstrap=[author.host.addr, reader.host.addr],
        )
        got = await read_all(site, [reader, hub])
        assert author.pubsub().hubs.is_leaf
        await publish([author], [0])
        site.network.partition(author.peer_id, hub.peer_id)
        await author.host.disconnect(hub.peer_id)
        await hub.host.disconnect(author.peer_id)
        other = await site.read(hub, "other")
        sent = await author.publish_reliably("other", b"1")
        site.network.heal()
        await sent.wait()
        assert (got[reader], got[hub], other) == ([0], [0], [1])


async def test_a_leaf_uses_a_member_of_its_site_only_while_the_uplink_is_cut(autojump_clock):
    async with open_site() as site:
        first = await site.add(relay=True)
        second = await site.add(first, relay=True)
        leaf = await site.add(first, leaf=True)
        await trio.sleep(60)
        controller = await site.add(first)
        got = await site.read(controller, "flow")
        for inside in (leaf, controller):
            for outside in (first, second):
                site.network.partition(inside.peer_id, outside.peer_id, direct_only=True)
                await inside.host.disconnect(outside.peer_id)
                await outside.host.disconnect(inside.peer_id)
        await trio.sleep(90)
        await leaf.publish("flow", b"0")
        await until(lambda: got == [0])
        site.network.heal()
        await trio.sleep(800)
        assert hubs_of(leaf) in [(first.peer_id,), (second.peer_id,)]


async def test_a_member_enrols_at_the_far_end_of_a_chain(autojump_clock):
    async with open_site() as site:
        last = await site.add()
        for _ in range(3):
            last = await site.add(last, cut_from=site.nodes[:-1])
            await until(lambda: hubs_of(site.nodes[-1]), within_s=90)


@pytest.mark.real
async def test_real_hosts_that_cannot_be_dialed_and_have_no_relay_connect_through_a_member():
    realm, options = Realm.generate("farm"), {"port_mapping": "off"}
    async with (
        Node.open(realm, **with_outbox(options)) as hub,
        Node.open(realm, bootstrap=hub.listen_addrs(), listen=[], **with_outbox(options)) as one,
        Node.open(realm, bootstrap=hub.listen_addrs(), listen=[], **with_outbox(options)) as other,
    ):
        other.on_request("echo")(echo)
        await until(lambda: other.peer_id in up_at(one), within_s=60)
        body = os.urandom(900_000)
        assert await one.request(other.peer_id, "echo", body) == body
        assert [each.circuit.is_tunnel for each in one.host.connections(other.peer_id)] == [True]
        assert not one.membership().problems()


async def test_a_tunnel_ends_with_the_membership_of_its_user(autojump_clock):
    async with open_site() as site:
        first, middle, last = await realm_of(site, 3, [(0, 1), (1, 2)])
        last.on_request("echo")(echo)
        await first.request(last.peer_id, "echo", b"")
        assert last.host.connections(first.peer_id)
        await first.leave_realm(first.realm())
        await trio.sleep(2)
        assert middle.host.connections(first.peer_id) and not last.host.connections(first.peer_id)


@pytest.mark.parametrize("fault", ["short", "no hops", "unknown member", "stranger", "relays off", "full"])
async def test_a_tunnel_is_refused(autojump_clock, monkeypatch, fault):
    async with open_site() as site:
        first, middle, last = await realm_of(site, 3, [(0, 1), (1, 2)])
        middle.host.uses_relays = fault != "relays off"
        monkeypatch.setattr(tunnels, "CARRIED_MAX", int(fault != "full"))
        host = site.network.host() if fault == "stranger" else first.host
        connection = await host.dial(middle.peer_id, middle.listen_addrs())
        head = bytes([fault != "no hops"]) + (bytes(38) if fault == "unknown member" else peer_id_bytes(last.peer_id))
        with pytest.raises(StreamClosedError):
            stream = await connection.open_stream(f"/dep2p/tunnel/{first.realm().realm_id}/1.0.0")
            await stream.write(head[:9] if fault == "short" else head)
            await stream.read()
