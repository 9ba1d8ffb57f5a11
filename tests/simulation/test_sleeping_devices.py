"""Devices that are never awake together reach each other, and pay next to nothing for those that never return."""

import os
from functools import partial

import pytest
import trio

from dep2p import TopicMessage
from tests.simulation.fleet import Fleet
from tests.simulation.scripted import DAY_S, play

GOVERNED_LEAVES = {"hubs": 1, "topology": "leaves", "options": ("governed",)}


async def read_and_sleep(stage, machine, topic="readings.>", for_s=30):
    got = []
    async with stage.program(machine, "display") as client, client.subscribe(topic, keep_seat=True) as items:
        with trio.move_on_after(for_s):
            async for item in items:
                got.append(int(item.body) if isinstance(item, TopicMessage) else "gap")
    await stage.stop(machine)
    return got


async def wake_and_publish(stage, machine, number, ttl_s, pictures=0):
    await stage.start(machine)
    async with stage.program(machine, "sensor") as client:
        for _ in range(pictures):
            await client.publish_reliably("pictures.door", os.urandom(400_000), ttl_s=ttl_s)
        await trio.sleep(10 if pictures else 0)
        await client.publish_reliably("readings.tank", b"%d" % number, ttl_s=ttl_s)
    await trio.sleep(20)
    await stage.stop(machine)


async def take_turns(stage, sensor, display, *, rounds, gap_days, ttl_s, pictures=0):
    got = await read_and_sleep(stage, display)
    await stage.stop(sensor)
    for number in range(rounds):
        await stage.pass_days(gap_days, 0.5)
        await wake_and_publish(stage, sensor, number, ttl_s, pictures)
        await stage.pass_days(gap_days, 0.5)
        await stage.start(display)
        got += await read_and_sleep(stage, display)
    assert got == list(range(rounds))


async def capture(stage, pattern):
    async with stage.program(0, "admin") as client:
        await client.queues.of().create("archive", {"capture": pattern})


def test_a_sensor_and_a_display_reach_each_other_for_longer_than_one_time_to_live():
    async def script(stage):
        await capture(stage, "readings.>")
        await take_turns(stage, 1, 2, rounds=4, gap_days=0.5, ttl_s=2 * DAY_S)

    play(script, 3, **GOVERNED_LEAVES)


@pytest.mark.parametrize("is_captured", [True, False])
def test_devices_that_take_turns_need_no_time_to_live(is_captured):
    async def script(stage):
        if is_captured:
            await capture(stage, "readings.>")
        await take_turns(stage, 1, 2, rounds=3, gap_days=0.5, ttl_s=None)

    play(script, 3, hubs=1, topology="leaves")


@pytest.mark.real
@pytest.mark.parametrize("old", [0, 1, 2], ids=["holder", "sender", "receiver"])
def test_devices_that_take_turns_reach_each_other_beside_the_previous_release(old):
    async def script(stage):
        await take_turns(stage, 1, 2, rounds=2, gap_days=0.001, ttl_s=None if old != 1 else DAY_S)

    play(script, 3, hubs=1, topology="leaves", old_machines=(old,))


def hubs_of(stage, machine):
    return {each.peer for each in stage.world.network.by_number[machine].connections()}


def test_a_hub_holds_messages_for_a_device_that_sleeps_at_another_hub_for_days():
    async def script(stage):
        await trio.sleep(120)
        assert not hubs_of(stage, 2) & hubs_of(stage, 3)
        await take_turns(stage, 2, 3, rounds=2, gap_days=1.5, ttl_s=30 * DAY_S)

    play(script, 4, hubs=2, topology="leaves")


def test_a_reader_that_a_hub_has_never_met_leaves_it_room_for_the_others(monkeypatch):
    usual, small = Fleet.settings, f"\nlimits.delivery_disk_bytes_max = {32 << 20}"
    monkeypatch.setattr(Fleet, "settings", lambda fleet, number: usual(fleet, number) + small * (number < 2))

    async def script(stage):
        await trio.sleep(120)
        assert not hubs_of(stage, 2) & hubs_of(stage, 3)
        await read_and_sleep(stage, 3, "pictures.>")
        await take_turns(stage, 2, 4, rounds=6, gap_days=0.35, ttl_s=30 * DAY_S, pictures=5)

    play(script, 5, hubs=2, topology="leaves")


def test_the_first_publish_of_a_returning_laptop_finds_a_reader_that_came_and_went():
    async def script(stage):
        await trio.sleep(20)
        await stage.stop(1)
        await read_and_sleep(stage, 2)
        await stage.pass_days(0.5)
        await wake_and_publish(stage, 1, 7, 2 * DAY_S)
        await stage.start(2)
        assert await read_and_sleep(stage, 2) == [7]

    play(script, 3, options=("governed",))


@pytest.mark.parametrize("days", [pytest.param(0, marks=pytest.mark.long), 40])
def test_a_wake_costs_a_few_bytes_for_each_reader_that_is_gone(days):
    displays, costs = range(2, 8), []

    async def script(readers, stage):
        network = stage.world.network

        async def wake_bytes(topic):
            before = network.sent_bytes[1] + network.received_bytes[1]
            await stage.start(1)
            async with stage.program(1, "sensor") as client:
                await (await client.publish_reliably(topic, b"1")).wait()
            await trio.sleep(3)
            await stage.stop(1)
            return network.sent_bytes[1] + network.received_bytes[1] - before

        async def usual_wake_bytes():
            sizes = []
            for _ in range(7):  # some wakes carry 700 bytes more, with or without absent readers
                await stage.pass_days(1 / 8)
                sizes.append(await wake_bytes("site.alarm" if days else "site.reading"))
            return min(sizes)

        await capture(stage, "site.>")
        await stage.stop(1, *displays)
        await wake_bytes("site.alarm")
        for each in readers:
            await stage.start(each)
            await read_and_sleep(stage, each, "site.alarm", for_s=5)
        await stage.pass_days(1)
        await wake_bytes("site.alarm")
        await stage.pass_days(days, 8)
        costs.append(await usual_wake_bytes())
        if readers:
            await stage.start(1, 2)
            assert await read_and_sleep(stage, 2, "site.alarm", for_s=120) == (["gap"] if days else [1])

    for readers in (), displays:  # in realms of the same age, since 40 days add some 60 bytes even without readers
        play(partial(script, readers), 8, **GOVERNED_LEAVES)
    # For its 30 days, a message names each reader for which the hub must hold it.
    assert costs[1] - costs[0] < (20 if days else 160) * len(displays)


def test_a_busy_leaf_stops_keeping_copies_for_a_holder_and_its_reader_still_gets_all(monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.absent.subscribers._OWN_BACKLOG_MAX", 3)

    async def script(stage):
        await capture(stage, "readings.>")
        await read_and_sleep(stage, 2)
        await stage.pass_days(0.5)
        async with stage.program(1, "sensor") as sensor:
            for number in range(5):
                await sensor.publish_reliably("readings.tank", b"%d" % number)
                await stage.pass_days(0.01)
            assert len((await sensor.outbox.listing()).items) == 3
        await stage.start(2)
        assert await read_and_sleep(stage, 2) == list(range(5))

    play(script, 3, **GOVERNED_LEAVES)


def test_a_client_waits_for_the_one_receipt_of_a_crowd(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.delivery.crowds.OWN_COPIES_MAX", 1)

    async def script(stage):
        for display in (1, 2):
            await read_and_sleep(stage, display)
        await trio.sleep(30)
        async with stage.program(0, "sensor") as sensor:
            published = await sensor.publish_reliably("readings.tank", b"7")
            assert list(published.missing) == ["absent"]
            for display in (1, 2):
                await stage.start(display)
                assert await read_and_sleep(stage, display) == [7]
            await published.wait()

    play(script, 3, **GOVERNED_LEAVES)
