"""What clients get while a worker, a site or the room for retained values is missing."""

from unittest import mock

import pytest
import trio

from dep2p import Limits
from dep2p.errors import StoreError
from dep2p.protocols.queues.options import QueueOptions
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.sites_setup import NUMBERS, isolate, publish_all
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites
from tests.node.realm.rights.certificates import bodies, certify


@pytest.mark.long_except("1")
@pytest.mark.parametrize("qos", [1, 2])
async def test_the_jobs_of_a_lost_site_go_to_other_workers_unless_they_must_not_repeat(autojump_clock, qos):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        far = await sites[1].subscriber("$share/g/jobs")
        isolate(network, sites[1], sites)
        await publish_all(await sites[0].connect(), "jobs", qos)
        await trio.sleep(1)
        near = await sites[0].subscriber("$share/g/jobs")
        assert await near.payloads(wait_s=60) == (NUMBERS if qos == 1 else [])
        network.heal()
        assert await far.payloads(wait_s=120) == ([] if qos == 1 else NUMBERS)


async def test_a_job_that_a_site_may_not_pass_on_is_counted(autojump_clock):
    async with open_sites(2) as (one, other):
        certify(other.node, "subscribe", at=[one.node, other.node])
        worker = await other.subscriber("$share/g/jobs")
        await (await one.connect()).publish("jobs", b"x", 1)
        await one.subscriber("$share/g/jobs")
        await worker.drop()
        assert other.server.counts["messages_dropped_denied"] == 1


async def test_a_job_that_waited_for_an_absent_worker_goes_to_the_next_one(autojump_clock):
    async with open_sites(2) as (one, other):
        await (await one.subscriber("$share/g/jobs", "away", **PERSISTENT)).drop()
        await (await one.connect()).publish("jobs", b"x", 1)
        assert await (await other.subscriber("$share/g/jobs")).payloads() == [b"x"]


async def test_a_takeover_ends_a_session_without_expiry_and_publishes_its_delayed_will(autojump_clock):
    async with open_sites() as (site,):
        watcher = await site.subscriber("w")
        await site.connect("device", will=("w", b"x"), will_properties=b"\x18\0\0\1\0")
        assert not (await site.connect("device", **PERSISTENT)).has_session
        assert await watcher.payloads() == [b"x"]


async def test_a_retained_message_is_replaced_and_removed_at_every_site(autojump_clock):
    async with open_sites(2) as (one, other):
        writer = await one.connect()
        for payload in (b"first", b"second", b""):
            await writer.publish("a/b/c", payload, 1, retain=True)
            await trio.sleep(5)
            await other.restart()
            assert await (await other.subscriber("#")).payloads() == [payload] * bool(payload)


async def test_a_device_that_has_moved_to_another_site_stays_online(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        for site in sites:
            device = await site.connect("device", will=("status", b"offline"), will_flags=0x28)
            await device.publish("status", b"online", 1, retain=True)
            await trio.sleep(3)
            isolate(network, sites[0], sites)
        watcher = await sites[1].subscriber("status")
        assert (await watcher.payloads(wait_s=120))[-1] == b"online"
        await sites[0].restart()
        network.heal()
        await trio.sleep(120)
        assert [await (await each.subscriber("status")).payloads() for each in sites] == [[b"online"]] * 2


@pytest.mark.parametrize(("version", "reason"), [(4, 0), (5, 0x97)])
async def test_a_message_that_cannot_be_retained_is_still_delivered(autojump_clock, version, reason):
    async with (
        open_nodes(2, limits=Limits(retained_items_max=1)) as nodes,
        Site(nodes[0]).running() as one,
        Site(nodes[1]).running() as other,
        nodes[1].subscribe("*") as native,
    ):
        await trio.sleep(5)
        reader, writer = await other.subscriber("+"), await one.connect(version=version)
        reasons = [
            await writer.publish(each, each, qos, retain=True) for each, qos in ((b"a", 1), (b"b", 0), (b"c", 1))
        ]
        assert reasons == [0, None, reason]
        assert sorted(await reader.payloads()) == await bodies(native) == [b"a", b"b", b"c"]


@pytest.mark.parametrize(("version", "reason"), [(4, None), (5, 0x80)])
async def test_a_retained_message_that_is_not_on_disk_is_not_acknowledged(autojump_clock, version, reason):
    async with open_sites() as (site,):
        writer = await site.connect(version=version)
        with mock.patch.object(site.server.site.publisher._values, "flush", side_effect=StoreError("the disk is full")):
            assert await writer.publish("a", b"x", 1, retain=True) == reason
        assert writer.is_closed == (version == 4)


async def test_a_capture_gets_the_retained_messages_of_a_partition(autojump_clock):
    network = MemoryNetwork()
    async with open_sites(2, network=network) as sites:
        await sites[1].node.queues.of("test").create("log", QueueOptions(capture="a"))
        await trio.sleep(8)
        isolate(network, sites[0], sites)
        writer = await sites[0].connect()
        for each in NUMBERS[:3]:
            assert await writer.publish("a", each, 1, retain=True) == 0
        await trio.sleep(200)
        network.heal()
        await trio.sleep(90)
        async with sites[1].node.subscribe("a", since_s=3_600) as history:
            assert await bodies(history) == NUMBERS[:3]
        assert await (await sites[1].subscriber("a")).payloads() == [NUMBERS[2]]


async def test_a_native_program_can_forward_a_clients_message_with_its_headers(autojump_clock):
    async with open_sites(natives=1) as (site, native), native.subscribe("in") as messages:
        client = await site.subscriber("out")
        await client.publish("in", b"x", 1)
        got = await anext(messages)
        await native.publish("out", got.body, headers=got.headers)
        assert await client.payloads() == [b"x"]


@pytest.mark.parametrize("was_retained", [False, True])
async def test_a_qos_2_message_that_is_resent_after_a_crash_is_retained_once(autojump_clock, was_retained):
    async with open_sites(2) as (site, other):
        await (await site.subscriber("a", "r", **PERSISTENT)).drop()
        far, writer = await other.subscriber("a"), await site.connect("w", **PERSISTENT)
        if not was_retained:
            site.server.site.publisher.publish = lambda *_: trio.Event().wait()
        await writer.send(writer.publish_packet("a", b"x", 2, retain=True))
        assert bool(await writer.read(5)) == was_retained
        await site.restart()
        expected = [b"x", b"later"] if was_retained else [b"x"]
        if was_retained:
            await (await site.connect()).publish("a", b"later", 2, retain=True)
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"x", 2, retain=True) == 0
        assert await far.payloads(wait_s=10) == await (await site.connect("r", **PERSISTENT)).payloads() == expected
        assert [await (await each.subscriber("a")).payloads() for each in (site, other)] == [expected[-1:]] * 2
