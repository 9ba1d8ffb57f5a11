"""Readers change while a message waits in the log."""

from unittest import TestCase
from unittest.mock import patch

import trio

from dep2p.base.limits import Limits
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.protocols.delivery.readers.rows import ReaderKind
from dep2p.protocols.mqtt.reasons import ReasonCode
from tests.daemon.mqtt.world import Site
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read

ROOM = 20


@in_a_fleet
async def test_a_group_leaves_nothing_to_a_reader_that_the_publisher_did_not_know(fleet):
    async with (
        fleet.hub.subscribe("jobs", group="workers") as first,
        fleet.running("worker") as worker,
        worker.subscribe("jobs", group="workers") as second,
    ):
        async with fleet.running("device") as device:
            await fleet.cut(device, fleet.hub, worker)
            for body in numbers(40):
                await device.publish_reliably("jobs", body, ttl_s=WEEK_S)
        fleet.network.heal()
        async with fleet.running("newcomer") as newcomer, newcomer.subscribe("jobs", group="workers") as third:
            await trio.sleep(30)
            async with fleet.running("device"):
                assert sorted(await read(first) + await read(second) + await read(third)) == sorted(numbers(40))


@in_a_fleet
async def test_a_shared_subscription_leaves_nothing_to_a_site_that_the_publisher_did_not_know(fleet):
    async with Site(fleet.hub).running() as old_site, fleet.running("device") as device:
        first = await old_site.subscriber("$share/workers/jobs")
        await fleet.cut(device, fleet.hub)
        async with fleet.running("newcomer") as newcomer, Site(newcomer).running() as new_site:
            await fleet.cut(device, newcomer)
            second = await new_site.subscriber("$share/workers/jobs")
            await trio.sleep(10)
            for body in numbers(40):
                await device.publish_reliably("jobs", body, ttl_s=WEEK_S)
            fleet.network.heal()
            await trio.sleep(100)
            assert sorted(await first.payloads() + await second.payloads()) == sorted(numbers(40))


@in_a_fleet
async def test_a_replay_reaches_the_handler_that_had_failed(fleet):
    calls = []

    @fleet.hub.on_message("jobs")
    async def handle(message):
        calls.append(message.body)
        if len(calls) < 3:
            raise RuntimeError("the database is down")

    async with fleet.running("device") as device:
        await device.publish_reliably("jobs", b"job")
        for lost in (1, 1, 0):
            await trio.sleep(30)
            assert await device.delivery().replay() == lost
    assert calls == [b"job"] * 3


@in_a_fleet
async def test_what_expires_on_a_cut_off_leaf_stays_lost_only_if_it_had_an_unknown_reader(fleet):
    async with fleet.running("device", is_leaf=True) as device, device.subscribe("*") as local:
        await fleet.cut(device, fleet.hub)
        for topic in ("a", "b"):
            await device.publish_reliably(topic, b"reading", ttl_s=5)
        assert await read(local, 30) == [b"reading"] * 2
        lost = device.delivery().log.lost
        assert len(lost) == 2
        async with fleet.hub.subscribe("b"):
            fleet.network.heal()
            await trio.sleep(120)
            assert [each.topic for each in lost.all()] == ["b"]


@in_a_fleet
@patch("dep2p.node.delivery.log.bounds.Limits", lambda: Limits(delivery_queue_items_max=ROOM))
async def test_a_program_that_waits_for_room_on_a_cut_off_leaf_has_no_reading_refused(fleet):
    """The small limit must pass for the default, since one that the operator has set also binds readings."""
    async with (
        fleet.running("device", is_leaf=True, delivery_queue_items_max=ROOM) as device,
        Site(device).running() as site,
    ):
        client = await site.subscriber("commands")
        await fleet.cut(device, fleet.hub)
        async with trio.open_nursery() as nursery:
            for body in numbers(ROOM + 1):
                nursery.start_soon(device.publish_reliably, "a", body)
            await trio.sleep(30)
            assert len(nursery.child_tasks) == 1
            assert await client.publish("reading", b"21", qos=1) == 0
            nursery.cancel_scope.cancel()


@in_a_fleet
async def test_a_cut_off_leaf_refuses_at_its_bound_and_keeps_the_rest_for_unknown_readers(fleet):
    async with (
        fleet.running("device", is_leaf=True, delivery_queue_items_max=ROOM) as device,
        Site(device).running() as site,
    ):
        client = await site.subscriber("commands")
        await fleet.cut(device, fleet.hub)
        reasons = []
        with TestCase().assertLogs("dep2p") as logs:
            for body in numbers(ROOM + 1):
                await client.send(client.publish_packet("reading", body, 1))
                _, acknowledgement = await client.read(4, wait_s=5)  # a new topic waits a moment for a hub
                reasons.append(int.from_bytes(acknowledgement[2:3]))
        assert reasons == [0] * ROOM + [ReasonCode.QUOTA_EXCEEDED]
        assert f"{ROOM} messages wait for a hub to say who else subscribes" in "".join(logs.output)
        async with fleet.hub.subscribe("reading") as late:
            fleet.network.heal()
            assert await read(late, 120) == numbers(ROOM)
        assert await client.publish("reading", b"21", qos=1) == 0


@in_a_fleet
async def test_a_starting_worker_is_never_declared_as_a_reader_of_every_message(fleet):
    """A cut-off author would backfill that reader with finished jobs, and report them as failed."""
    with patch.object(KnownReaders, "declare", autospec=True, side_effect=KnownReaders.declare) as declare:
        for number in range(20):  # the order of tasks varies
            async with fleet.hub.subscribe(f"jobs.n{number}", group="workers"):
                await trio.sleep(1)
            await trio.sleep(1)
    kinds = {row.kind for call in declare.call_args_list for row in call.args[1]}
    assert ReaderKind.WORKER in kinds
    assert ReaderKind.JOINED not in kinds
