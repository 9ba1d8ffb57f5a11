"""A subscriber learns of its own losses, with their number, although no further message comes."""

from random import Random
from unittest.mock import patch

import pytest
import trio

from dep2p import Lagged
from dep2p.errors import StoreError
from dep2p.node.delivery.losses.gaps import UnknownReaders
from dep2p.node.delivery.receipts import Receipt
from tests.daemon.mqtt.world import Site
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, publish_as_batch, read
from tests.node.delivery.losses.gaps_setup import gap_reports


@in_a_fleet
async def test_losses_on_many_topics_reach_their_own_readers_once(fleet):
    async with (
        fleet.running("reader") as reader,
        reader.subscribe("sensors.>") as sensors,
        reader.subscribe("alarm") as alarms,
    ):
        await trio.sleep(5)
        await fleet.cut(reader, fleet.hub)
        for topic in (*(f"sensors.{each}" for each in range(300)), "alarm"):
            await fleet.hub.publish_reliably(topic, b"", ttl_s=5)
        await trio.sleep(10)
        fleet.network.heal()
        assert await read(sensors, 120) == [Lagged(300)]
        assert await read(alarms) == [Lagged(1)]
        assert not fleet.hub.delivery().context.gaps.has(reader.peer_id)
        await fleet.hub.publish_reliably("alarm", b"next")
        assert await read(alarms) == [b"next"]


async def lose_three(fleet, reader):
    await trio.sleep(5)
    await fleet.cut(reader, fleet.hub)
    for body in numbers(3):
        await fleet.hub.publish_reliably("a", body, ttl_s=5)
    await trio.sleep(10)
    fleet.network.heal()


@in_a_fleet
async def test_a_subscriber_and_the_workers_beside_it_count_only_their_own_losses(fleet):
    async with (
        fleet.running("reader") as reader,
        reader.subscribe("a") as messages,
        reader.subscribe("a", group="one") as first,
        reader.subscribe("a", group="other") as second,
    ):
        await lose_three(fleet, reader)
        assert [await read(each, 90) for each in (messages, first, second)] == [[Lagged(3)]] * 3


@in_a_fleet
async def test_the_lost_jobs_of_a_shared_subscription_are_no_gap_for_a_program(fleet):
    async with fleet.running("reader") as reader, Site(reader).running() as site, reader.subscribe("a") as messages:
        await site.subscriber("$share/g/a")
        await lose_three(fleet, reader)
        assert await read(messages, 90) == [Lagged(3)]


@in_a_fleet
async def test_publishes_that_were_refused_leave_no_gap_in_the_history(fleet):
    await fleet.hub.queues.of("fleet").create("history", {"capture": "a.>"})
    async with fleet.running("author") as author:
        await author.publish_reliably("a.0", b"before")
        store = type(author.delivery().context.journal.store)
        with patch.object(store, "commit", side_effect=StoreError("the disk has failed")), pytest.raises(StoreError):
            await publish_as_batch(author, numbers(10))
        await trio.sleep(10)
        await (await author.publish_reliably("a.0", b"after")).wait()
        for name in ("a.>", "a.0"):
            async with fleet.hub.subscribe(name, since_s=600) as history:
                assert await read(history) == [b"before", b"after"]


@in_a_fleet
async def test_a_stuck_neighbour_holds_up_no_gap(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages, reader.subscribe("stuck"):
        await trio.sleep(5)
        await fleet.hub.publish_reliably("stuck", b"x", ttl_s=WEEK_S)
        await trio.sleep(5)
        await lose_three(fleet, reader)
        assert await read(messages, 120) == [Lagged(3)]
        await lose_three(fleet, reader)
        await trio.sleep(60)
        await fleet.hub.publish_reliably("a", b"next")
        assert await read(messages, 120) == [Lagged(3), b"next"]


def test_a_report_keeps_its_id_and_counts_across_a_restart_until_it_is_confirmed():
    notes, rng = {}, Random(1)

    def restarted():
        return gap_reports(notes, rng)

    gaps = restarted()
    gaps.add("reader", "a", 3)
    first = gaps.report("reader")
    gaps.add("reader", "a", 2)

    gaps = restarted()
    again = gaps.report("reader")
    assert (again.id, again.counts) == (first.id, {"a": 3})
    gaps.confirm("reader", again)
    rest = gaps.report("reader")
    assert rest.id != first.id and rest.counts == {"a": 2}

    gaps.remove("reader", {"a": 1})
    shrunk = restarted().report("reader")
    assert (shrunk.id, shrunk.counts) == (rest.id, {"a": 1})
    gaps.confirm("reader", rest)
    assert notes == {}


@in_a_fleet
async def test_a_reading_between_the_exit_of_a_program_and_that_of_its_node_arrives(fleet):
    async with Site(fleet.hub).running() as site:
        client = await site.connect("device")
        async with fleet.running("reader") as reader:
            async with reader.subscribe("a"):
                await trio.sleep(5)
            await trio.sleep(2)
            for qos in (1, 1, 2):
                assert await client.publish("a", b"missed", qos=qos) == 0
        await trio.sleep(30)
        await client.publish("a", b"kept", qos=1)
        async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
            assert await read(messages) == [b"missed"] * 3 + [b"kept"]


def test_a_report_moves_on_from_a_message_whose_reader_is_stuck():
    notes, untold = {}, []
    gaps = gap_reports(notes, on_untold=untold.append)
    gaps.add("ann", "a", 3)
    untold.clear()
    stuck, second, third = (Receipt(b"", 0, b"%d" % each, 0.0, peer="ann", name="a", tries=1) for each in range(3))
    counts, report_id = gaps.to_send_with([stuck])
    assert counts == {"a": 3} and gaps.to_send_with([second]) == ({}, 0)
    stuck.tries += 1
    assert gaps.to_send_with([stuck]) == ({}, 0) and untold == ["ann"]
    assert gaps.to_send_with([third]) == (counts, report_id)


def test_counts_that_are_no_gap_of_a_member_keep_their_stored_names_and_are_not_forgotten_with_ended_members():
    notes, untold = {}, []
    gaps = gap_reports(notes, on_untold=untold.append)
    gaps.add(UnknownReaders.OWN_PROGRAMS, "a")
    gaps.add_unasked("a", ["ann"])
    gaps.add_lapsed(["bob"], ["a"])
    gaps.add_absent("cy", {"a": 1})
    gaps.add("dee", "a")
    assert gaps.peers() == untold == ["dee"]
    assert list(notes) == [
        f"gaps {each}" for each in ("programs", "unasked", "served ann", "lapsed bob", "absent cy", "dee")
    ]


def test_a_delivered_copy_is_taken_back_only_from_the_count_of_its_own_readers():
    notes = {}
    gaps = gap_reports(notes)
    gaps.add_absent("ann", {"a.1": 2, "b.1": 1})
    for topic in ("a.2", "c.1"):
        gaps.remove_absent("ann", topic, lambda each: each[0])
    assert gaps.absent_peers() == ["ann"]
    gaps.end_absent("ann")
    assert gaps.counts("ann") == {"a.1": 1, "b.1": 1}


@in_a_fleet
async def test_a_leaf_reports_a_gap_to_a_reader_that_returns_to_its_hub(fleet):
    await fleet.hub.queues.of("fleet").create("history", {"capture": "a"})
    await fleet.leave_subscribed("display", "a", is_leaf=True)
    async with fleet.running("sensor", is_leaf=True, pubsub_absent_subscriber_s=10) as sensor:
        await sensor.publish_reliably("a", b"", ttl_s=5)
        await trio.sleep(60)
        async with fleet.running("display") as display, display.subscribe("a") as messages:
            assert await read(messages) == [Lagged(1)]


@in_a_fleet
async def test_a_replay_of_a_loss_that_was_told_hides_no_later_one(fleet):
    async def lose(body):
        await fleet.cut(reader, fleet.hub)
        await fleet.hub.publish_reliably("a", body, ttl_s=100)
        await trio.sleep(110)

    async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
        await trio.sleep(5)
        await lose(b"told")
        fleet.network.heal()
        assert await read(messages, 120) == [Lagged(1)]
        await lose(b"untold")
        told, _untold = fleet.hub.delivery().lost()
        assert await fleet.hub.delivery().replay(told.id) == 1
        assert fleet.hub.delivery().context.gaps.counts(reader.peer_id) == {"a": 1}  # a report may be on its way
        fleet.network.heal()
        assert await read(messages, 120) == [Lagged(1), b"told"]


@in_a_fleet
async def test_a_slow_message_makes_no_gap_although_a_later_loss_was_told_meanwhile(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a") as slow, reader.subscribe("b") as other:
        await trio.sleep(5)
        await fleet.hub.publish_reliably("a", b"slow", ttl_s=5)
        assert (await anext(slow)).body == b"slow"
        await trio.sleep(10)
        await fleet.hub.publish_reliably("b", b"expires unsent", ttl_s=0.001)
        assert await read(other, 30) == [Lagged(1)]
        assert await read(slow, 600) == []
        assert [each.topic for each in fleet.hub.delivery().lost()] == ["b"]
