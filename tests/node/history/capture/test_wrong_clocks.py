"""A wrong clock neither deletes history nor hides it."""

import pytest
import trio
from msgspec import structs

from dep2p.base.seams import time
from dep2p.protocols.queues.aging.expiry_clock import ExpiryClock
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.time_stretches import TimeStretch, decode_stretches, encode_stretches
from tests.node.history.capture.capture_setup import numbered
from tests.node.history.capture.long_history_setup import hubs, read, send
from tests.node.history.capture.reading_and_recording_setup import warnings
from tests.node.history.capture.repair_setup import add_copy, network, stored
from tests.node.queues.conftest import machine_clock

__all__ = ["hubs", "machine_clock", "network"]
DAY_S = 86_400
HOUR_US = 3_600_000_000


@pytest.mark.parametrize("option", ["retention_s", "ttl_s"])
async def test_expiry_after_a_leap_waits_through_restarts_until_a_member_confirms_it(
    autojump_clock, machine_clock, hubs, option
):
    machine_clock.START_S = time.time() - 10 * DAY_S  # it is the clock of stores, and members have the true time
    async with hubs.run() as hub:
        await add_copy(hub, **{option: 7 * DAY_S})
        await send(hub, [b"old"])
    for days, is_held in ((10, True), (10, True), (0, False), (1, False), (10, True)):
        machine_clock.wrong_by_s = days * DAY_S
        async with hubs.run() as hub:
            await trio.sleep(4)
            assert (await stored(hub), "clock has leapt" in warnings(hub)) == ([b"old"], is_held)
    async with hubs.run() as hub, hubs.run("other", beside=hub):
        await trio.sleep(5)
        assert (await stored(hub), warnings(hub)) == ([], "")


async def test_what_was_stored_while_the_clock_was_behind_outlasts_its_correction(autojump_clock, machine_clock, hubs):
    for number, days in enumerate((0, -10, 0)):
        machine_clock.wrong_by_s = days * DAY_S
        async with hubs.run() as hub:
            await add_copy(hub)
            await send(hub, numbered(number, number + 1))
            assert (await stored(hub), warnings(hub)) == (numbered(0, number + 1), "")


def test_the_nights_of_a_lone_laptop_each_count_after_a_day_of_running():
    clock = ExpiryClock(0, 0)
    for hour in [each for each in range(20 * 24) if each % 24 <= 8]:
        clock.advance(hour * HOUR_US, 7 * 24 * HOUR_US)
    assert clock.without_leaps(0) == -2 * 16 * HOUR_US


@pytest.mark.parametrize(
    ("members_h", "doubted_h"), [([], 9), ([9], 0), ([7], 2), ([0], 9), ([99], 9), ([9, 0], 9), ([9, 9, 0], 0)]
)
def test_a_leap_counts_as_far_as_most_members_have_come(members_h, doubted_h):
    clock = ExpiryClock(0, 0)
    clock.advance(9 * HOUR_US, HOUR_US)
    clock.confirm([each * HOUR_US for each in members_h])
    assert clock.without_leaps(0) == -doubted_h * HOUR_US


async def test_a_search_by_time_finds_exactly_its_readings_among_times_that_go_up_and_down(
    autojump_clock, machine_clock, hubs
):
    for number, days in enumerate((-2, 0, -1, 3, -1, 0)):
        machine_clock.wrong_by_s = days * DAY_S
        async with hubs.run() as hub:
            await add_copy(hub)
            await send(hub, numbered(12 * number, 12 * number + 12))
    async with hubs.run() as hub:
        expected = [*numbered(12, 24), *numbered(36, 48), *numbered(60, 72)]
        assert await read(hub, since_s=3_600) == expected
        async with hub.queues.of().browse("readings", start=machine_clock.time() - 3_600) as found:
            assert [each.body async for each in found] == expected


async def exported_times(node):
    async with node.queues.of().export("readings") as exported:
        return [each.published_s async for each in exported]


@pytest.mark.parametrize("stores_arrival", [False, True], ids=["0.7", "0.6"])
async def test_a_fetched_reading_has_its_first_time(autojump_clock, hubs, monkeypatch, stores_arrival):
    def undated(*fields, **named):
        return structs.replace(NewMessage(*fields, **named), published_us=0)

    if stores_arrival:
        monkeypatch.setattr("dep2p.node.history.capture.recording.recorder.NewMessage", undated)
    async with hubs.run("other") as other, hubs.run(beside=other) as hub:
        await add_copy(other)
        await send(other, numbered(0, 12))
        await add_copy(hub)
        times = await exported_times(other)
        assert await exported_times(hub) == times
        async with hub.queues.of().consume("readings", "work", from_start=True, count=1) as messages:
            assert (await anext(messages)).published_s == times[0]


def test_the_stretches_of_a_week_are_few_and_keep_the_latest_time():
    week = [TimeStretch(block, 10**9 if block == 777 else block) for block in range(75_000)]
    stretches = decode_stretches(encode_stretches(week))
    assert len(stretches) < 400
    assert next(each for each in stretches if each.until >= 777).latest_us == 10**9


@pytest.mark.parametrize("restarts", [False, True])
async def test_the_newest_messages_of_a_clock_that_was_behind_are_not_backdated(
    autojump_clock, machine_clock, hubs, restarts
):
    machine_clock.START_S = time.time() - 15 * DAY_S
    async with hubs.run("other") as other:
        async with hubs.run(beside=other) as hub:
            await add_copy(hub)
            for body in b"dated at once", b"newest":
                await send(hub, [body])
                await trio.sleep(10)
            if not restarts:
                machine_clock.wrong_by_s = 15 * DAY_S
                await trio.sleep(10)
        machine_clock.wrong_by_s = 15 * DAY_S
        async with hubs.run(beside=other) as hub:
            await trio.sleep(10)
            assert await stored(hub) == [b"newest"]


async def test_the_newest_messages_age_while_the_machine_sleeps(autojump_clock, hubs):
    async with hubs.run() as hub:
        await add_copy(hub)
        for body in b"dated at once", b"newest":
            await send(hub, [body])
            await trio.sleep(10)
        autojump_clock.jump(15 * DAY_S)
        await trio.sleep(5)
        await send(hub, [b"after the sleep"])
        async with hubs.run("other", beside=hub):
            await trio.sleep(10)
            assert await stored(hub) == [b"after the sleep"]
