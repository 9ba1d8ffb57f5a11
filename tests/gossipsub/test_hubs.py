"""Routers as hubs, leaves and full members, joined by the realm's codec."""

import random
from collections import Counter, deque

import pytest

from dep2p import Identity
from dep2p.base.topic_patterns import matches
from dep2p.errors import ProtocolError
from dep2p.gossipsub.codecs.realm import RealmCodec
from dep2p.gossipsub.effects import Deliver, Send
from dep2p.gossipsub.events import (
    Join,
    JoinMatching,
    Leave,
    PeerDown,
    PeerUp,
    Publish,
    RpcReceived,
    SetDirect,
    SetHub,
    StreamUp,
    WatchTopic,
)
from dep2p.gossipsub.hubs.reports import SAMPLE_SIZE, WATCHES_MAX
from dep2p.gossipsub.options import RouterOptions
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import Extent, ReaderReport, ReaderState, Rpc
from dep2p.gossipsub.signing.policy import MessageSigning
from dep2p.types import peer_id_bytes

PARAMS = GossipParams(topic_bytes_per_peer_max=1 << 24)


class Routers:
    def __init__(self, hubs=2):
        self.routers, self.codecs, self.flying = {}, {}, deque()
        self.received_bytes, self.delivered, self.hubs = Counter(), [], []
        for _ in range(hubs):
            self.hubs.append(self.add(*self.hubs))
            self.handle(self.hubs[-1], SetHub(True))

    def add(self, *neighbours, is_leaf=False):
        identity = Identity.generate()
        peer, author = identity.peer_id, peer_id_bytes(identity.peer_id)
        codec = self.codecs[peer] = RealmCodec(author, identity.sign, bytes(32), PARAMS)
        options = RouterOptions(patterns=True, is_leaf=is_leaf, absent_subscriber_s=60)
        signing = MessageSigning(compose=codec.compose, seqno_start=1, authenticate=codec.check_mac)
        self.routers[peer] = Router(
            peer, author, params=PARAMS, signing=signing, rng=random.Random(0), now=0, options=options
        )
        for other in neighbours:
            self.connect(peer, other)
        return peer

    def connect(self, *ends):
        for one, other in (ends, ends[::-1]):
            self.handle(one, PeerUp(other, peer_id_bytes(other), tells_role=True))
        for one, other in (ends, ends[::-1]):
            self.handle(one, StreamUp(other))

    def disconnect(self, *ends):
        for one, other in (ends, ends[::-1]):
            self.handle(one, PeerDown(other))

    def handle(self, peer, event):
        self._perform(peer, self.routers[peer].handle(event, 0))
        while self.flying:
            sender, receiver, payload = self.flying.popleft()
            self.received_bytes[receiver] += len(payload)
            self._perform(receiver, self.routers[receiver].receive(sender, self.codecs[receiver].decode(payload), 0))

    def _perform(self, peer, effects):
        for effect in effects:
            if isinstance(effect, Send):
                self.flying += [
                    (peer, to, each) for each in self.codecs[peer].encode(effect.rpc) for to in effect.peers
                ]
            elif isinstance(effect, Deliver) and peer not in self.hubs:
                self.delivered.append(peer)

    def publish(self, peer, topic):
        self.delivered.clear()
        self.handle(peer, Publish(topic, b"x", if_no_peers="ignore"))
        return sorted(self.delivered)


@pytest.mark.long
def test_a_leaf_among_a_thousand_gets_few_bytes_and_costs_its_hub_no_heartbeat():
    realm = Routers()
    server, leaves = realm.add(*realm.hubs), []
    realm.handle(server, JoinMatching("sensors.>"))
    for number in range(1_000):
        leaves.append(leaf := realm.add(realm.hubs[0], is_leaf=True))
        realm.handle(leaf, JoinMatching(f"commands.{number}.>"))
        realm.handle(leaf, Join("all"))
        realm.handle(leaf, WatchTopic(f"sensors.{number}", Extent.SAMPLE))
        assert realm.publish(leaf, f"sensors.{number}") == [server]
        assert realm.publish(server, f"commands.{number}.on") == [leaf]
    assert realm.publish(server, "all") == sorted(leaves)
    assert max(realm.received_bytes[leaf] for leaf in leaves) < 1_000
    assert not any(realm.routers[hub]._core.tended for hub in realm.hubs)
    assert len(realm.routers[leaves[-1]].peers("all")) == SAMPLE_SIZE
    realm.handle(leaves[-1], WatchTopic("all", Extent.ALL))
    assert realm.routers[leaves[-1]].peers("all") == leaves[:-1]
    assert realm.routers[realm.add(realm.hubs[1])].peers("all") == leaves


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(8))
def test_a_publish_reaches_exactly_the_subscribers_after_any_changes(seed):
    rng, realm, cut = random.Random(seed), Routers(3 + seed % 2), []
    hub_of = {realm.add(hub, is_leaf=rng.random() < 0.6): hub for hub in realm.hubs * 5}
    joined = {peer: set() for peer in hub_of}
    for _ in range(200):
        peer, name, step = rng.choice(list(hub_of)), rng.choice(["a.1", "a.2", "a.*", ">", "*.1"]), rng.random()
        if step < 0.2:
            realm.disconnect(peer, hub_of[peer])
            hub_of[peer] = rng.choice(realm.hubs)
            realm.connect(peer, hub_of[peer])
        elif step < 0.3:
            realm.handle(hub_of[peer], SetHub(False))
            realm.handle(hub_of[peer], SetHub(True))
        elif step < 0.4:
            ends = rng.sample([peer, hub_of[peer]], 2)
            realm.handle(ends[0], StreamUp(ends[1]))
        elif step < 0.5:  # a line of three hubs, or a ring of four
            for ends in cut:
                realm.connect(*ends)
            order = rng.sample(realm.hubs, len(realm.hubs))
            cut = [] if cut else list(zip(order[::2], order[1::2], strict=False))
            for ends in cut:
                realm.disconnect(*ends)
        else:
            joined[peer] ^= {name}
            realm.handle(
                peer, (Leave if name not in joined[peer] else Join if name in ("a.1", "a.2") else JoinMatching)(name)
            )
        author, topic = rng.choice(list(hub_of)), rng.choice(["a.1", "a.2"])
        router = realm.routers[author]
        if router._core.is_leaf:
            realm.handle(author, WatchTopic(topic, Extent.ALL if topic == "a.1" else Extent.SAMPLE))
        expected = sorted(
            each for each in joined if each != author and any(matches(one, topic) for one in joined[each])
        )
        assert realm.publish(author, topic) == expected
        assert sorted(router.peers(topic)) == expected if topic == "a.1" else set(router.peers(topic)) <= set(expected)
        assert not router.make_interest().absent_subscribers(topic, 61)


def test_connected_hubs_get_one_copy_of_a_message_and_agree_who_is_absent():
    realm = Routers(4)
    author, *readers = [realm.add(hub, is_leaf=True) for hub in realm.hubs[:3]]
    for reader in readers:
        realm.handle(reader, Join("t"))
    realm.received_bytes.clear()
    assert realm.publish(author, "t") == sorted(readers)
    assert realm.received_bytes == dict.fromkeys([*realm.hubs[:3], *readers], realm.received_bytes[readers[0]])
    realm.handle(readers[0], Leave("t"))
    realm.disconnect(readers[1], realm.hubs[2])
    assert [realm.routers[hub].make_interest().absent_subscribers("t", 1) for hub in realm.hubs] == [readers[1:]] * 4


@pytest.mark.parametrize("is_leaf", [False, True])
@pytest.mark.parametrize("hub_count", [2, 3, 4])
def test_a_subscriber_of_two_hubs_that_unsubscribes_is_absent_nowhere(hub_count, is_leaf):
    realm = Routers(hub_count)
    members = [realm.add(hub) for hub in realm.hubs]
    reader = realm.add(*realm.hubs[:2], is_leaf=is_leaf)
    realm.handle(reader, Join("t"))
    realm.handle(reader, Leave("t"))
    assert not any(realm.routers[each].make_interest().absent_subscribers("t", 1) for each in realm.hubs + members)


def report_mesh(realm, hub, member, mesh):
    report = ReaderReport("t", tuple((each, ReaderState.PRESENT) for each in mesh))
    realm.handle(hub, RpcReceived(member, Rpc(reports=(report,))))


def add_mesh(realm, hub, size):
    """Add subscribers of ``t`` that report each other as their mesh."""
    members = [realm.add(hub) for _ in range(size)]
    for member in members:
        realm.handle(member, Join("t"))
        report_mesh(realm, hub, member, [each for each in members if each != member])
    return set(members)


def test_a_hub_between_two_meshes_feeds_both_within_d_hi():
    realm = Routers(1)
    (hub,), author = realm.hubs, realm.add(*realm.hubs)
    realm.handle(hub, Join("t"))
    near, far = add_mesh(realm, hub, PARAMS.d_hi), add_mesh(realm, hub, PARAMS.d_hi)
    assert set(realm.routers[hub].mesh("t")) == near
    hops = set(realm.routers[hub].next_hops("t", author, 0))
    assert (len(hops & near), len(hops & far)) == (PARAMS.d_hi - PARAMS.d_lo, PARAMS.d_lo)
    for peer in sorted(near - hops):
        realm.handle(hub, SetDirect(peer))
        assert peer in realm.routers[hub].next_hops("t", author, 0)


def test_a_hub_exceeds_d_hi_if_its_meshes_need_more_entrances():
    realm = Routers(1)
    (hub,), author = realm.hubs, realm.add(*realm.hubs)
    realm.handle(hub, Join("t"))
    meshes = [add_mesh(realm, hub, PARAMS.d_hi) for _ in range(PARAMS.d_hi // PARAMS.d_lo + 1)]
    hops = set(realm.routers[hub].next_hops("t", author, 0))
    assert [len(hops & mesh) for mesh in meshes] == [PARAMS.d_lo] * len(meshes)
    assert len(hops) > PARAMS.d_hi


def test_a_hub_stays_within_d_hi_beside_a_wildcard_reader():
    realm = Routers(1)
    (hub,), author, reader = realm.hubs, realm.add(*realm.hubs), realm.add(*realm.hubs)
    realm.handle(hub, Join("t"))
    add_mesh(realm, hub, PARAMS.d_hi)
    realm.handle(reader, JoinMatching(">"))
    hops = realm.routers[hub].next_hops("t", author, 0)
    assert reader in hops and len(hops) == PARAMS.d_hi


def test_an_author_stays_within_d_hi_beside_a_wildcard_reader():
    realm = Routers(1)
    (hub,), author, reader = realm.hubs, realm.add(*realm.hubs), realm.add(*realm.hubs)
    realm.handle(author, Join("t"))
    members = {realm.add(author) for _ in range(PARAMS.d_hi)}
    for member in sorted(members):
        realm.handle(member, Join("t"))
    realm.handle(reader, JoinMatching(">"))
    hops = realm.routers[author].next_hops("t", None, 0)
    assert hub in hops and len(hops) == PARAMS.d_hi
    (skipped,) = members - set(hops)
    realm.handle(skipped, JoinMatching(">"))
    assert skipped in realm.routers[author].next_hops("t", None, 0), "it may be the only way into the pattern's mesh"


def test_a_hub_feeds_the_members_whose_mesh_is_one_other_member():
    realm = Routers(1)
    (hub,), author = realm.hubs, realm.add(*realm.hubs)
    centre, *others = members = [realm.add(hub) for _ in range(PARAMS.d_hi)]
    for member in members:
        realm.handle(member, Join("t"))
        report_mesh(realm, hub, member, others if member == centre else [centre])
    assert set(realm.routers[hub].next_hops("t", author, 0)) >= set(others)


def test_a_reader_that_only_its_author_and_a_hub_can_feed_gets_a_parcel_from_one_of_them():
    realm = Routers(1)
    (hub,), author = realm.hubs, realm.add(*realm.hubs)
    realm.handle(hub, Join("t"))
    add_mesh(realm, hub, PARAMS.d_hi - PARAMS.d_lo - 1)  # the author and its first readers fill the hub's mesh
    realm.handle(author, Join("t"))
    readers = [realm.add(author, hub) for _ in range(PARAMS.d_hi - 1)]
    realm.handle(realm.add(author), JoinMatching(">"))  # one more than the author's mesh has room for
    for reader in readers:
        realm.handle(reader, Join("t"))
        report_mesh(realm, hub, reader, [author])
    report_mesh(realm, hub, author, readers)
    hops = {*realm.routers[author].next_hops("t", None, 0), *realm.routers[hub].next_hops("t", author, 0)}
    assert hops >= set(readers)


def test_a_leaf_with_ever_new_topics_leaves_bounded_state_and_none_when_it_is_gone():
    realm = Routers(1)
    (hub,), leaf = realm.hubs, realm.add(*realm.hubs, is_leaf=True)
    realm.handle(hub, JoinMatching(">"))
    for number in range(WATCHES_MAX + 50):
        realm.handle(leaf, WatchTopic(str(number), Extent.SAMPLE))
        assert realm.routers[leaf].peers(str(number)) == [hub]
    assert realm.routers[leaf].sizes()["topics"] == WATCHES_MAX
    realm.disconnect(hub, leaf)
    assert realm.routers[leaf].sizes()["topics"] == 0
    assert not realm.routers[hub]._roles._reports._watched


@pytest.mark.parametrize("payload", ["a10b03", "a10d8182617403", "a10d8182633e2e6101", "a10c8184617481824100010000"])
def test_an_unknown_role_or_extent_and_a_bad_pattern_or_subscriber_are_refused(payload):
    realm = Routers(1)
    with pytest.raises(ProtocolError):
        realm.codecs[realm.hubs[0]].decode(bytes.fromhex(payload))


@pytest.mark.parametrize("is_hub", [False, True])
@pytest.mark.parametrize("denied", [0, 1])
def test_each_hub_that_reports_subscribers_needs_the_right_to_the_topic(is_hub, denied):
    realm = Routers()
    author = realm.add(*realm.hubs)
    realm.disconnect(*realm.hubs)
    realm.handle(author, SetHub(is_hub))
    leaves = [realm.add(hub, is_leaf=True) for hub in realm.hubs]
    for leaf in leaves:
        realm.handle(leaf, Join("t"))
    assert realm.publish(author, "t") == sorted(leaves)
    realm.routers[author]._core.may_read = lambda peer, _topic: peer != realm.hubs[denied]
    assert realm.publish(author, "t") == [leaves[1 - denied]]
