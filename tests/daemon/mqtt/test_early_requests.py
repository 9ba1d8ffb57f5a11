"""A device that publishes without waiting for SUBACK loses no reply, and waits for nothing."""

import math

import pytest
import trio

from dep2p import Node
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.daemon.mqtt.headers import filters_of, with_filters
from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader, message_headers
from dep2p.protocols.mqtt.site import early_name_bytes
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites, packet, string
from tests.node.pubsub.members import LooseMembers, delay_streams


def subscribe_packet(text):
    return packet(0x82, b"\0\7\0" + string(text) + b"\1")


async def add_plugs(site, count=13):
    """With 13 wildcards, a site subscribes to a wider pattern, and lists its filters in updates."""
    for number in range(count):
        await site.subscriber(f"cmnd/plug-{number}/#")


async def answer(server, qos):
    while True:
        request = server.parse(*await server.read(3, wait_s=math.inf))
        if request.qos:
            await server.send(packet(0x40, request.packet_id))
        await server.send(server.publish_packet(request.payload, b"settings", qos))


async def ask_at_once(site, name="bed", qos=0, body=None, **options):
    """The will's update goes first, so that the one with the filter waits for its answer."""
    device = await site.connect(name, will=(f"status/{name}", "offline"))
    await device.send(subscribe_packet(topic := f"cmnd/{name}/settings"))
    await trio.sleep(0.002)
    await device.send(device.publish_packet("ask", body or topic.encode(), qos, **options))
    return device


def seen_from(site, other):
    return site.server.site.broker.federation.sites[other.node.peer_id]


def free_bytes(site):
    return site.server.site.broker.space.free_bytes


@pytest.mark.parametrize(("plugs", "qos"), [(12, 0), (13, 0), (13, 1)])
async def test_a_device_that_subscribes_and_asks_at_once_gets_its_reply(autojump_clock, plugs, qos):
    async with open_sites(2, network=MemoryNetwork(latency_s=0.075)) as (barn, home), trio.open_nursery() as nursery:
        nursery.start_soon(answer, await home.subscriber("ask", options=1), qos)
        await add_plugs(barn, plugs)
        await trio.sleep(7)
        device = await ask_at_once(barn, qos=qos)
        assert await device.payloads(wait_s=3) == [b"settings"]
        nursery.cancel_scope.cancel()


async def test_a_sensor_that_subscribes_and_reports_is_not_held_back(autojump_clock):
    async with open_sites(2, network=MemoryNetwork(latency_s=0.15)) as (barn, home):
        await add_plugs(barn)
        near, far = await barn.subscriber("level", options=0), await home.subscriber("level", options=0)
        await trio.sleep(2)
        before = free_bytes(barn), free_bytes(home)
        for number in range(5):
            sensor = await barn.connect("sensor", will=("sensor/status", "offline"))
            await sensor.send(subscribe_packet(f"cmnd/sensor/{number}") + sensor.publish_packet("level", b"1"))
            await sensor.send(packet(0xE0))
            assert await near.payloads(wait_s=0.1) == [b"1"]
        assert await far.payloads(wait_s=10) == [b"1"] * 5
        assert (free_bytes(barn), free_bytes(home)) == before


async def test_a_program_sees_no_filters_and_they_make_no_message_too_large(autojump_clock):
    async with open_sites(2, natives=1, network=MemoryNetwork(latency_s=0.075)) as (barn, home, program):
        server = await home.subscriber("ask")
        await add_plugs(barn)
        async with program.subscribe("ask") as requests:
            await trio.sleep(7)
            device = await ask_at_once(barn)
            first = await anext(aiter(requests))
            await trio.sleep(7)
            await device.publish("ask", b"again")
            second = await anext(aiter(requests))
        assert filters_of(first.headers) == ["cmnd.bed.settings"]
        assert filters_of(second.headers) == []
        assert (dict(first.headers), first.headers) == ({}, second.headers)
        assert len(await server.payloads()) == 2
        body = bytes(barn.server.site.broker.limits.packet_bytes_max - 20)
        await ask_at_once(barn, "large", body=body)
        assert await server.payloads(wait_s=3) == [body]


def test_the_latest_filters_travel_as_far_as_they_have_room():
    names = [f"reply.{number:03}" for number in range(100)]
    assert filters_of(with_filters(NO_HEADERS, names, 10_000)) == names
    assert filters_of(with_filters(NO_HEADERS, names, 30)) == names[-2:]
    assert with_filters(NO_HEADERS, names, 0) is NO_HEADERS
    crowded = message_headers({str(number): "" for number in range(60)})
    assert with_filters(crowded, names, 10_000) is crowded


@pytest.mark.parametrize("value", [7, b"a", ["a"], "", "\0\0", "a" * 2_000])
def test_a_header_that_names_no_filters_is_ignored(value):
    assert filters_of(message_headers(None, {OwnHeader.MQTT_FILTERS: value})) == []


async def test_filters_that_no_update_lists_take_memory_for_a_few_seconds(autojump_clock):
    async with open_sites(2, memory_bytes_max=1 << 20) as (barn, home):
        broker, before = home.server.site.broker, free_bytes(home)
        names = [f"reply.{number}" for number in range(4_000)] + ["a..b", ">.*"]
        broker.federation.take_early_names(barn.node.peer_id, names, home.server.site.clock())
        taken = list(seen_from(home, barn).early_names)
        assert before - free_bytes(home) == sum(map(early_name_bytes, taken)) <= before // 2 + 1_000
        assert broker.space.counts["early_filters_dropped"] == len(names) - len(taken) > 0
        assert broker.dispatch.table.route(b"reply/3999").sites
        await trio.sleep(6)
        assert not broker.dispatch.table.route(b"reply/3999").sites
        assert free_bytes(home) == before


async def test_the_finding_names_the_bound_of_filters_that_no_memory_lifts(autojump_clock):
    async with open_sites(2, memory_bytes_max=1 << 40, backlog_bytes_max=1 << 30) as (barn, home):
        broker, names = home.server.site.broker, [f"reply.{number}" for number in range(5_000)]
        broker.federation.take_early_names(barn.node.peer_id, names, home.server.site.clock())
        taken = len(names) - broker.space.counts["early_filters_dropped"]
        assert f"fixed bound of {taken:,} " in shown_as("mqtt_early_filters_dropped").todo


async def test_filters_get_a_site_nothing_that_it_may_not_read(autojump_clock, monkeypatch):
    async with open_sites(2) as (barn, home):
        broker = home.server.site.broker
        monkeypatch.setattr(broker.dispatch.table, "_may_read", lambda _peer, name: name != "secret")
        broker.federation.take_early_names(barn.node.peer_id, ["secret", "open"], home.server.site.clock())
        assert [bool(broker.dispatch.table.route(each).sites) for each in (b"secret", b"open")] == [False, True]


@pytest.mark.parametrize("retain", [False, True])
async def test_a_request_that_has_waited_in_the_log_brings_no_filters_back(autojump_clock, monkeypatch, retain):
    network, taken = MemoryNetwork(latency_s=0.075), []
    async with open_sites(2, network=network) as (barn, home):
        server = await home.subscriber("ask", options=1)
        await add_plugs(barn)
        monkeypatch.setattr(seen_from(home, barn), "add_early_name", lambda name, _now: taken.append(name))
        network.partition(barn.node.peer_id, home.node.peer_id)
        for connection in (*barn.node.host.connections(), *home.node.host.connections()):
            connection.abort("the link has failed")
        device = await ask_at_once(barn, qos=1, retain=retain)
        await device.drop()
        await trio.sleep(30)
        network.heal()
        assert await server.payloads(wait_s=90) == [b"cmnd/bed/settings"]
        assert taken == []


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(("sites", "plugs"), [(1, 0), (2, 13)])
async def test_a_request_after_suback_gets_its_reply_over_a_link_that_stalls(autojump_clock, sites, plugs, qos):
    network = MemoryNetwork(latency_s=0.15)

    async def heal():
        await trio.sleep(2)
        network.heal()

    async def answer_as_program(node):
        async with node.subscribe("ask") as requests:
            await anext(aiter(requests))
            await (node.publish_reliably if qos else node.publish)("reply.bed", b"settings")

    async with open_sites(sites, natives=2 - sites, network=network) as (site, other), trio.open_nursery() as nursery:
        if sites == 2:
            nursery.start_soon(answer, await other.subscriber("ask", options=1), qos)
        else:
            nursery.start_soon(answer_as_program, other)
        await add_plugs(site, plugs)
        await trio.sleep(20)
        network.partition(site.node.peer_id, (other.node if sites == 2 else other).peer_id)
        nursery.start_soon(heal)
        device = await site.subscriber("reply/bed", options=1, will=("status/bed", "offline"))
        await device.publish("ask", b"reply/bed", qos)
        assert await device.payloads(wait_s=10) == [b"settings"]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("latency_s", "age_s"), [(1.2, 90), (0.2, 0)])
async def test_suback_waits_for_a_distant_program_and_for_a_new_link(autojump_clock, latency_s, age_s):
    async with LooseMembers(latency_s) as members:
        program = await members.open()
        await trio.sleep(5)
        node = await members.open(bootstrap=members.hosts[program].listen_addrs())
        async with Site(node).running() as site:
            await trio.sleep(age_s)
            device = await site.connect()
            await device.send(subscribe_packet("barn/+"))
            assert await device.read(9, wait_s=60)
            await program.publish("barn.door", b"open", on_no_peers="ok")
            assert await device.payloads(wait_s=10) == [b"open"]


@pytest.mark.parametrize("sites", [1, 2])
async def test_a_client_that_keeps_subscribing_does_not_fall_behind(autojump_clock, sites):
    async with open_sites(sites, natives=2 - sites, network=MemoryNetwork(latency_s=0.15)) as (site, _):
        program, sensor = await site.subscriber("motion", "program", options=1, **PERSISTENT), await site.connect()
        for number in range(40):
            await program.send(subscribe_packet(f"reply/{number}"))
            await sensor.send(sensor.publish_packet("motion", b"1"))
            await trio.sleep(0.1)
            await program.send(packet(0xA2, b"\0\7\0" + string(f"reply/{number}")))
            await trio.sleep(0.1)
            if number == 30:
                await program.send(packet(0xC0))
        assert await program.read(13, wait_s=0.01)  # it has come while the client was still subscribing
        assert len(await program.payloads()) == 40


@pytest.mark.parametrize("leaf", [False, True])
async def test_a_birth_message_arrives_although_its_site_has_only_just_started(autojump_clock, monkeypatch, leaf):
    async with LooseMembers(0.1) as members:
        home = await members.open()
        async with Site(home).running() as office:
            reader = await office.subscriber("spBv1.0/#")
            await trio.sleep(5)
            delay_streams(monkeypatch, 0.5, to=home)
            host, bootstrap = members.network.host(), members.hosts[home].listen_addrs()
            starting = Node.open(
                members.realm, host=host, identity=host.identity, leaf=leaf, bootstrap=bootstrap, outbox="memory"
            )
            async with starting as node, Site(node).running() as site:
                edge = await site.connect("edge")
                await edge.publish("spBv1.0/plant/NBIRTH/edge", b"birth")
                assert await reader.payloads(wait_s=10) == [b"birth"]
