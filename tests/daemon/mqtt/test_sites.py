"""MQTT clients of several members, and native programs beside them. DEP2P_TEST_SEEDS picks the simulation's seeds."""

import os
import random

import pytest
import trio

from dep2p.protocols.queues.options import QueueOptions
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.sites_setup import NUMBERS, isolate, publish_all
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet, string
from tests.node.realm.rights.certificates import bodies, certify


@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_properties_reach_clients_exactly_and_native_programs_as_headers(autojump_clock, qos):
    user = b"".join(b"\x26" + string(name) + string(value) for name, value in ("z1", "a2", "z3"))
    properties = user + b"\1\1\x08" + string("re/ply") + b"\x09" + string(b"\xff")
    async with open_sites(2, natives=1) as (one, other, native), native.subscribe("v1/0.*") as messages:
        reader = await other.subscriber("v1.0/+")
        await (await one.connect()).publish("v1.0/a", b"x", qos, properties=properties)
        got = await anext(messages)
        assert dict(got.headers) == {"a": "2", "response-topic": "re.ply", "correlation-data": b"\xff"}
        assert [(each.qos, each.properties) for each in await reader.messages()] == [(qos, properties)]
        await native.publish("v1/0.c++", b"y", headers={"correlation-data": b"\xff", "bad\0": "name"})
        assert [(each.topic, each.properties) for each in await reader.messages()] == [
            ("v1.0/c%2B%2B", b"\x09\0\1\xff")
        ]


async def test_a_sleeping_client_holds_no_native_outbox(autojump_clock):
    async with open_sites(natives=1) as (site, native):
        await (await site.subscriber("a/#", "r", **PERSISTENT)).drop()
        await (await native.publish_reliably("a.b", b"x")).wait()
        await site.restart()
        assert [each[1:3] for each in await (await site.connect("r", **PERSISTENT)).messages()] == [(b"x", 1)]


@pytest.mark.long_except("1")
@pytest.mark.parametrize("capturing", [0, 1])
async def test_a_capture_and_a_client_each_get_a_message_once_despite_a_partition(autojump_clock, capturing):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        await sites[capturing].node.queues.of("test").create("log", QueueOptions(capture="a.>"))
        readers = [await each.subscriber("a/#") for each in sites]
        await trio.sleep(8)
        isolate(network, sites[0], sites)
        await publish_all(await sites[0].connect(), "a/b", 2)
        await trio.sleep(60)
        network.heal()
        assert [await each.payloads(wait_s=60) for each in readers] == [NUMBERS, NUMBERS]
        assert not sites[0].node.delivery().outbox()
        async with sites[0].node.subscribe("a.>", since_s=3_600) as history:
            assert await bodies(history) == NUMBERS


async def test_many_filters_take_few_native_subscriptions_within_the_nodes_rights(autojump_clock):
    async with open_sites(2) as (one, other):
        certify(other.node, "subscribe:d.*.set", at=[one.node, other.node])
        reader, writer = await other.connect(), await one.connect()
        await reader.send(packet(0x82, b"\0\1\0" + b"".join(string(f"d/{each}/+") + b"\1" for each in range(1_200))))
        assert set((await reader.read())[1][3:]) == {1}
        assert await reader.subscribe("other") == 0x87
        await trio.sleep(10)
        assert other.node.pubsub().topic_names() == ["d.*.set"]
        for topic, qos in (("d/0/set", 0), ("d/1199/set", 1), ("d/0/get", 1), ("d/x/set", 1)):
            await writer.publish(topic, b"", qos)
        assert [each.topic for each in await reader.messages()] == ["d/0/set", "d/1199/set"]
        await reader.drop()
        await trio.sleep(10)
        assert not other.node.pubsub().topic_names()


async def test_native_subscribers_get_a_busy_clients_messages_in_order(autojump_clock):
    async with open_sites() as (site,), site.node.subscribe("a") as messages:
        writer = await site.connect()
        for at, (qos, retain) in enumerate(((1, False), (1, False), (0, False), (1, False), (1, True), (1, False))):
            part = NUMBERS[5 * at : 5 * at + 5]
            await writer.send(b"".join(writer.publish_packet("a", each, qos, retain=retain) for each in part))
            await trio.sleep(0.001)
        assert await bodies(messages) == NUMBERS


async def test_sys_topics_stay_on_their_daemon(autojump_clock):
    async with open_sites(2) as sites:
        readers = [await each.subscriber("$SYS/+") for each in sites]
        await readers[1].subscribe("#")
        await readers[0].publish("$SYS/a", b"x", 1)
        assert [await each.payloads() for each in readers] == [[b"x"], []]


@pytest.mark.parametrize("qos", [0, 1, 2, "native"])
async def test_a_shared_subscription_gives_each_message_to_one_connected_client(autojump_clock, qos):
    async with open_sites(2, natives=1) as (one, other, native):
        await (await one.subscriber("$share/g/jobs", "away", **PERSISTENT)).drop()
        workers = [await each.subscriber("$share/g/jobs") for each in (one, other)]
        if qos == "native":
            for each in NUMBERS:
                await native.publish("jobs", each)
        else:
            await publish_all(await one.connect(), "jobs", qos)
        first, second = [await each.payloads() for each in workers]
        assert first
        assert second
        assert sorted(first + second, key=int) == NUMBERS


@pytest.mark.parametrize(("qos", "moved"), [(1, NUMBERS[1:] + NUMBERS[:1]), (2, NUMBERS[1:])])
async def test_a_lost_workers_messages_move_to_another_site_except_one_in_a_qos_2_exchange(autojump_clock, qos, moved):
    async with open_sites(2) as (one, other):
        frozen = await one.subscriber("$share/g/jobs", properties=b"\x21\0\1")
        await publish_all(await one.connect(), "jobs", qos)
        await trio.sleep(1)
        worker = await other.subscriber("$share/g/jobs")
        await frozen.drop()
        assert await worker.payloads() == moved


@pytest.mark.long_except("True")
@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_lost_sites_wills_are_published_once_and_undone_if_it_was_only_cut_off(autojump_clock, has_crashed):
    network = MemoryNetwork()
    async with open_sites(3, network=network) as sites:
        lost, *others = sites
        device = await lost.connect(will=("status", b"offline"), will_flags=0x30)
        await device.publish("status", b"online", 1, retain=True)
        await (await lost.connect(will=("status", b"withdrawn"))).send(packet(0xE0))
        await trio.sleep(5)
        watchers = [await each.subscriber("status") for each in others]
        async with others[0].node.subscribe("status") as native:
            isolate(network, lost, sites)
            assert await bodies(native, 120) == [b"offline"]
        assert [await each.payloads() for each in watchers] == [[b"online", b"offline"]] * 2
        if has_crashed:
            await lost.restart()
        network.heal()
        await trio.sleep(120)
        assert [await each.payloads() for each in watchers] == [[] if has_crashed else [b"online"] * len(others)] * 2
        for each in sites:
            assert await (await each.subscriber("status")).payloads() == [b"offline" if has_crashed else b"online"]


@pytest.mark.long
async def test_a_partition_stops_no_local_client_and_subscribers_catch_up_afterwards(autojump_clock):
    network, many = MemoryNetwork(), [b"%d" % each for each in range(1_500)]
    async with open_sites(2, network=network) as sites:
        near, far = [await each.subscriber("a") for each in sites]
        values, writer = await sites[1].subscriber("value"), await sites[0].connect()
        await writer.publish("value", b"before", retain=True)
        assert await values.payloads(wait_s=10) == [b"before"]
        isolate(network, sites[0], sites)
        await trio.sleep(100)
        await publish_all(writer, "a", 1, many)
        await writer.publish("value", b"during", retain=True)
        assert await near.payloads() == many
        await trio.sleep(400)
        network.heal()
        await trio.sleep(120)
        assert await far.payloads() == many
        assert await values.payloads() == [b"during"]


class Device:
    """A client that keeps its QoS 2 state across connections."""

    def __init__(self, site, name):
        self.site, self.name, self.count = site, name, 0
        self.outgoing, self.incoming, self.got = {}, set(), []

    async def connect(self):
        self.client = await self.site.connect(self.name, **PERSISTENT)
        await self.client.send(b"".join(self.outgoing.values()))

    async def publish(self):
        self.count += 1
        data = self.client.publish_packet(self.name, b"%d" % self.count, 2, packet_id=self.count)
        self.outgoing[self.count.to_bytes(2)] = data
        await self.client.send(data)

    async def step(self):
        if (got := await self.client.read(wait_s=0.002)) is None:
            return False
        first, packet_id = got[0], got[1][:2]
        if first == 0x50:
            self.outgoing[packet_id] = packet(0x62, packet_id)
            await self.client.send(self.outgoing[packet_id])
        elif first == 0x70:
            del self.outgoing[packet_id]
        elif first == 0x62:
            self.incoming.discard(packet_id)
            await self.client.send(packet(0x70, packet_id))
        else:
            message = self.client.parse(*got)
            self.got += [] if message.packet_id in self.incoming else [message]
            self.incoming.add(message.packet_id)
            await self.client.send(packet(0x50, message.packet_id))
        return True


@pytest.mark.long_except("2")
@pytest.mark.parametrize("seed", list(map(int, os.environ.get("DEP2P_TEST_SEEDS", "1,2").split(","))))
async def test_qos_2_is_exactly_once_and_in_order_through_crashes_and_partitions(autojump_clock, seed):
    rng, network = random.Random(seed), MemoryNetwork()
    async with open_sites(3, network=network) as sites:
        devices = [Device(site, name) for site, name in zip(sites, "abc", strict=True)]
        for each in devices:
            await each.connect()
            await each.client.subscribe("+")
        for _ in range(500):
            device, chance = rng.choice(devices), rng.random()
            if chance < 0.03:  # what follows will be lost in the crash
                device.site.store.is_failing = True
            elif chance < (0.3 if device.site.store.is_failing else 0.06):
                await device.site.restart()
                await device.connect()
            elif chance < 0.07:
                isolate(network, device.site, sites, is_noticed=rng.random() < 0.7)
                await trio.sleep(rng.choice((0, 60)))
            elif chance < 0.11:
                network.heal()
                await trio.sleep(5)
            elif chance < 0.5:
                await device.publish()
            for _ in range(rng.randrange(8)):
                await device.step()
        network.heal()
        for each in devices:
            await each.site.restart()
            await each.connect()
        await trio.sleep(120)
        for reader in devices:
            while await reader.step():
                pass
            for writer in devices:
                got = [int(each.payload) for each in reader.got if each.topic == writer.name]
                assert got == list(range(1, writer.count + 1))
            assert not reader.outgoing


@pytest.mark.parametrize("text", ["a/b", "a/#", "$share/g/a/b"])
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_message_that_is_published_at_another_site_right_after_suback_arrives(autojump_clock, qos, text):
    async with open_sites(2, network=MemoryNetwork(latency_s=0.05)) as (one, other):
        writer, reader = await one.connect(), await other.connect()
        await reader.send(packet(0x82, b"\0\7\0" + string(text) + b"\1"))
        assert await reader.read(9, wait_s=0.5)
        await writer.publish("a/b", b"x", qos)
        assert await reader.payloads() == [b"x"]


async def test_a_site_that_does_not_answer_delays_only_the_first_suback(autojump_clock, caplog):
    caplog.set_level("INFO")
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        isolate(network, sites[0], sites, is_noticed=False)
        reader = await sites[0].subscriber("a")
        assert f"{sites[1].node.peer_id}, do not answer" in caplog.text
        await reader.send(packet(0x82, b"\0\7\0" + string("b") + b"\1"))
        assert await reader.read(9)
