"""Retained values: who keeps them, how copies come to agree, and what a subscriber gets."""

from functools import partial

import pytest
import trio

from dep2p import (
    AccessDeniedError,
    CaughtUp,
    HandlerError,
    HistoryGap,
    Limits,
    MessageTooLargeError,
    Node,
    NoPeersSubscribedError,
    PeerNotFoundError,
    QueueFullError,
    Realm,
    SealedNames,
)
from dep2p.base.seams import time
from dep2p.gossipsub.headers import OwnHeader, message_headers
from dep2p.node.history.retained import table, writing
from dep2p.protocols.capture.retained_wire import (
    DescribeValues,
    PutValues,
    ReadValues,
    ValuesDescribed,
    ValuesPage,
    ValuesPut,
)
from dep2p.testing import MemoryNetwork, open_nodes
from dep2p.topic_types import Acknowledgement
from tests.node.history.capture.capture_setup import all_of, isolate, take
from tests.node.history.retained.retained_setup import kept, read, service, table_of
from tests.node.pubsub.fleet import open_fleet
from tests.node.pubsub.nodes import until
from tests.node.realm.rights.certificates import certify


def shift_clock(monkeypatch, seconds):
    before = time.time
    monkeypatch.setattr(time, "time", lambda: before() + seconds)


async def set_locally(node, topic, body):
    async def send(headers):
        await node.pubsub().publish(topic, body, on_no_peers="ok", headers=headers)

    await service(node).publish_locally(topic, body, message_headers(None), None, send)


async def test_nothing_starts_before_the_first_value_and_a_keeper_is_no_subscriber(autojump_clock):
    async with open_nodes(3) as nodes:
        service(nodes[0]).keep()
        assert await read(nodes[0]) == {}
        await trio.sleep(5)
        assert not any(service(each)._store.is_started for each in nodes)
        await nodes[2].publish("a", b"1", retain=True)
        assert [await read(each) for each in nodes] == [{"a": b"1"}] * 3
        await until(lambda: kept(nodes[0]))
        with pytest.raises(NoPeersSubscribedError):
            await nodes[1].publish("a", b"plain")


async def test_values_and_deletions_of_both_sides_survive_a_partition(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(3, network=network) as nodes:
        a, b, c = nodes
        for each in nodes:
            service(each).keep()
        for topic in "xyz":
            await a.publish(topic, b"old", retain=True)
        await until(lambda: all(len(kept(each)) == 3 for each in nodes))
        async with c.subscribe("x", retained=True) as messages:
            isolate(network, c, (a, b))
            await trio.sleep(100)
            await c.publish("y", b"earlier", retain=True)
            await c.publish("z", b"cut off", retain=True)
            await a.publish("x", b"", retain=True)
            await b.publish("y", b"later", retain=True)
            await trio.sleep(400)
            network.heal()
            await until(lambda: all(kept(each) == {"y": b"later", "z": b"cut off"} for each in nodes), within_s=60)
            assert await all_of(messages, 60) == [b"old", CaughtUp(0), b""]


async def test_values_outlive_a_restart_and_fill_a_new_keeper(autojump_clock, tmp_path):
    network, realm = MemoryNetwork(), Realm.generate("team")

    def opened(name, **options):
        host = network.host()
        return Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path / name, **options)

    wanted = {f"n.{number}": b"%d" % number for number in range(1_100)} | {f"big.{n}": bytes(900_000) for n in "ab"}
    async with opened("a") as a:
        for topic, body in (*wanted.items(), ("gone", b"1")):
            await set_locally(a, topic, body)
        await a.publish("gone", b"", retain=True)
        with pytest.raises(MessageTooLargeError, match="retained"):
            await a.publish("huge", bytes(Limits().message_bytes_max), retain=True)
    async with opened("a") as a, opened("b", bootstrap=a.listen_addrs()) as b:
        await until(lambda: service(b).stats() == service(a).stats())
        assert await read(b) == wanted
        async with b.subscribe("n.*", retained=True, buffer_items=8) as messages:
            assert (await take(messages, 1_101)).index(CaughtUp(0)) == 1_100


async def test_a_wrong_clock_pins_no_value(autojump_clock, monkeypatch):
    async with open_nodes(2) as (a, b):
        with monkeypatch.context() as patch:
            shift_clock(patch, 50 * 365 * 86_400)
            await set_locally(a, "x", b"future")
        await b.publish("x", b"now", retain=True, expiry_s=60)
        assert await read(a) == {"x": b"now"}
        shift_clock(monkeypatch, 61)
        assert await read(a) == kept(b) == {}


async def test_the_limit_refuses_before_publishing_and_removal_or_expiry_makes_room(autojump_clock, monkeypatch):
    async with open_nodes(2, limits=Limits(retained_items_max=2, retained_bytes_max=500)) as (a, b):
        await a.publish("x", b"1", retain=True)
        await a.publish("y", b"1", retain=True, expiry_s=60)
        async with a.subscribe(">") as messages:
            with pytest.raises(QueueFullError, match="retained_items_max"):
                await a.publish("z", b"1", retain=True)
            with pytest.raises(QueueFullError, match="retained_bytes_max"):
                await set_locally(a, "x", bytes(500))
            assert not len(messages)
        for topic, body in (("x", b"22"), ("x", b""), ("z", b"1")):
            await a.publish(topic, body, retain=True)
        shift_clock(monkeypatch, 61)
        await a.publish("w", b"1", retain=True)
        assert await read(b) == {"z": b"1", "w": b"1"}


async def test_deletions_are_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(table, "_DEAD_ITEMS_MIN", 0)
    async with open_nodes(1, limits=Limits(retained_items_max=10)) as (a,):
        await a.publish("stays", b"1", retain=True)
        for number in range(40):
            await a.publish(str(number), b"", retain=True)
        assert service(a).stats()["deletions"] <= 11
        assert service(a).counters()["deletions_forgotten"]
        assert kept(a) == {"stays": b"1"}


async def test_leaves_use_their_hub_and_get_live_messages_without_one(autojump_clock):
    async with open_fleet(3) as fleet:
        a, b, site = fleet.leaves
        service(site).keep()
        await a.publish("x", b"1", retain=True)
        await until(lambda: all(map(kept, (site, *fleet.hubs))))
        assert await read(b) == {"x": b"1"}
        assert (service(b).stats(), (await b.retained("x"))[0].received_from) == ({}, fleet.hub_of(b).peer_id)
        for leaf in (b, site):
            isolate(fleet.network, leaf, fleet.hubs)
        await trio.sleep(200)
        await set_locally(site, "x", b"2")
        for call in (b.retained("x"), b.publish("x", b"3", retain=True)):
            with pytest.raises(PeerNotFoundError, match="retained values"):
                await call
        async with b.subscribe("x", retained=True) as messages:
            await b.publish("x", b"live", on_no_peers="ok")
            assert await all_of(messages) == [b"live"]
            fleet.network.heal()
            assert await all_of(messages, 700) in ([b"2", CaughtUp(0)], [b"1", CaughtUp(0), b"2"])


async def test_a_subscriber_gets_each_value_once_and_recovers_one_that_its_buffer_dropped(autojump_clock):
    async with open_nodes(2) as (a, b), b.subscribe("*", retained=True, buffer_items=2) as messages:
        await trio.sleep(1)
        for topic in "xyz":
            await a.publish(topic, topic.encode(), retain=True)
        await trio.sleep(1)
        assert (await all_of(messages, 60))[1:] == [CaughtUp(0), b"y", b"z", b"x"]


async def test_a_reliable_publish_can_be_retained_and_passed_on_headers_retain_nothing(autojump_clock):
    async with open_nodes(2) as (a, b):
        await b.queues.of().create("all", {"capture": "x"})
        await trio.sleep(3)

        async def send(headers):
            return (await a.pubsub().reliable.publish("x", b"1", Acknowledgement(), True, headers=headers)).result

        await service(a).publish_locally("x", b"1", message_headers({"h": 1}, {12: 1}), None, send)
        await until(lambda: kept(b))
        (value,) = service(b).current("x")
        assert value.headers.own[12] == 1
        async with b.subscribe("y") as messages:
            await b.publish("y", b"1", headers=value.headers)
            assert OwnHeader.RETAIN not in (await anext(messages)).headers.own


async def test_a_sealed_value_stays_sealed_and_can_be_removed(autojump_clock):
    async with open_nodes(2, sealed=SealedNames(topics=["x"])) as (a, b):
        await a.publish("x", b"secret", retain=True)
        assert b"secret" not in table_of(b).get("x").data
        assert await read(b) == {"x": b"secret"}
        await a.publish("x", b"", retain=True)
        assert (await read(b), service(b).stats()["values"]) == ({}, 0)


async def test_a_changed_value_is_refused_by_keepers_and_readers(autojump_clock):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves
        hub = fleet.hub_of(leaf)
        await leaf.publish("name-a", b"1", retain=True)
        value = table_of(hub).get("name-a")
        renamed = PutValues([(0, value.envelope.replace(b"name-a", b"name-b"), b"1")])
        with pytest.raises(HandlerError, match="signature"):
            await service(leaf)._keepers.ask(hub.peer_id, renamed, ValuesPut)
        await trio.sleep(5)
        value.data = b"2"
        async with leaf.subscribe("*", retained=True) as messages:
            assert list(map(type, await all_of(messages))) == [HistoryGap, CaughtUp]


async def test_a_keeper_gets_only_what_it_may_read(autojump_clock):
    async with open_nodes(2) as nodes:
        hub, site = nodes
        certify(site, "subscribe:in.>,publish:out.>", at=nodes)
        for topic in ("in.a", "other.a"):
            await hub.publish(topic, b"1", retain=True)
        await set_locally(site, "out.a", b"1")
        await trio.sleep(5)
        await hub.publish("other.b", b"1", retain=True)
        await trio.sleep(5)
        assert (sorted(kept(site)), len(kept(hub))) == (["in.a", "out.a"], 4)
        with pytest.raises(AccessDeniedError):
            await site.publish("in.a", b"", retain=True)
        with pytest.raises(HandlerError, match="subscribe"):
            await service(site)._keepers.ask(hub.peer_id, ReadValues(">", 0, 0), ValuesPage)


async def test_the_value_of_a_removed_member_reaches_new_keepers_and_readers(autojump_clock):
    async with open_fleet(2, is_governed=True) as fleet:
        device, reader = fleet.leaves
        await device.publish("x", b"1", retain=True)
        await trio.sleep(5)
        await fleet.hubs[0].governance().remove(device.peer_id)
        await trio.sleep(30)
        assert await read(reader) == {"x": b"1"}
        service(reader).keep()
        await until(lambda: kept(reader))


async def test_a_node_that_declines_to_keep_values_sets_many_at_once(autojump_clock):
    async with open_fleet(0) as fleet:
        node = await fleet.add(limits=Limits(retained_items_max=0))
        async with trio.open_nursery() as nursery:
            for number in range(300):
                nursery.start_soon(partial(node.publish, str(number), b"1", retain=True))
        await trio.sleep(30)
        assert (len(await read(node)), service(node).stats()) == (300, {})
        assert not any(node.peer_id in service(hub)._kept[1]._partners for hub in fleet.hubs)


async def test_an_absurd_age_does_not_make_the_other_values_unreadable(autojump_clock, monkeypatch):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves
        await leaf.publish("x", b"1", retain=True)
        monkeypatch.setattr(writing, "PutValues", lambda rows: PutValues([(2**62, *rows[0][1:])]))
        await leaf.publish("y", b"2", retain=True)
        shift_clock(monkeypatch, 1)
        assert await read(leaf) == {"x": b"1", "y": b"2"}


async def test_an_expired_value_is_not_counted_although_nobody_reads_it(autojump_clock, monkeypatch):
    async with open_nodes(1) as (a,):
        await a.publish("x", b"1", retain=True, expiry_s=10)
        await a.publish("y", b"1", retain=True, expiry_s=70)
        for left in (1, 0):
            shift_clock(monkeypatch, 60)
            assert service(a).stats()["values"] == left


async def test_a_copy_above_its_limit_still_takes_a_value_of_the_same_size(autojump_clock):
    async with open_nodes(1, sealed=SealedNames(topics=["y"])) as (a,):
        for body in (b"1", b"2"):
            await a.publish("x", body, retain=True)
            await a.publish("y", body, retain=True, expiry_s=600)
            table_of(a)._bytes_max = 1  # as after two full copies have merged
        assert await read(a) == {"x": b"2", "y": b"2"}


async def test_a_new_keeper_describes_its_copy_only_when_it_is_filled(autojump_clock):
    async with open_fleet(0) as fleet:
        hub = fleet.hubs[0]
        for topic in "xyz":
            await hub.publish(topic, b"1", retain=True)
        new = await fleet.add()
        with trio.fail_after(60):
            while not service(new).stats():  # noqa: ASYNC110
                await trio.sleep(0.005)
        assert (await service(hub)._keepers.ask(new.peer_id, DescribeValues(), ValuesDescribed)).end == 3
