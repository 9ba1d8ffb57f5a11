"""A capture's workers get nothing that has expired by the node's clock, and lose nothing if that clock is wrong."""

import pytest
import trio

from dep2p.protocols.queues.aging.withheld import OVERTAKEN
from dep2p.protocols.timing.steady_clock import SETTLE_S
from tests.node.history.capture.capture_setup import all_of, gaps_marked, numbered
from tests.node.history.capture.long_history_setup import hubs, read, send
from tests.node.history.capture.reading_and_recording_setup import warnings
from tests.node.history.capture.repair_setup import add_copy, network, stored
from tests.node.queues.conftest import machine_clock

__all__ = ["hubs", "machine_clock", "network"]
NIGHT_S = 8 * 3_600
OLD = numbered(10, 15)
OF_OTHER_KEY = b"13"
each_channel = pytest.mark.parametrize("exclusive", [False, True])


async def leave_commands(hub, exclusive):
    await add_copy(hub, ttl_s=600, max_attempts=1)
    await hub.queues.of().create_channel("readings", "work", exclusive=exclusive)
    await send(hub, OLD)


async def work(hub, exclusive):
    done = []
    async with hub.queues.of().consume("readings", "work", exclusive=exclusive, max_in_flight=8) as messages:
        with trio.move_on_after(10):
            async for each in messages:
                assert each.attempts == 1
                done.append(each.body)
                await each.finish()
    return done


@each_channel
async def test_after_a_night_off_only_new_commands_run(autojump_clock, machine_clock, hubs, exclusive):
    async with hubs.run() as hub:
        await leave_commands(hub, exclusive)
    machine_clock.wrong_by_s = NIGHT_S
    async with hubs.run() as hub:
        await send(hub, [b"new"])
        assert await work(hub, exclusive) == [b"new"]
        assert await stored(hub) == [*OLD, b"new"]
        assert "clock has leapt" in warnings(hub)
        await trio.sleep(610)
        assert await work(hub, exclusive) == await stored(hub) == []
        assert not await hub.queues.of().dead_letters("readings", "work")


@each_channel
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("newer", [[], [b"new", b"newer"]], ids=["idle", "overtaken"])
async def test_when_the_clock_is_put_back_commands_run_unless_their_key_has_moved_on(
    autojump_clock, machine_clock, hubs, exclusive, restarts, newer
):
    async def check_after_correction(hub):
        overtaken = [each for each in OLD if exclusive and newer and each != OF_OTHER_KEY]
        assert sorted(await work(hub, exclusive)) == [each for each in OLD if each not in overtaken]
        dead = await hub.queues.of().dead_letters("readings", "work")
        assert [(each.body, each.reasons) for each in dead] == [(each, (OVERTAKEN,)) for each in overtaken]

    async with hubs.run() as hub:
        await leave_commands(hub, exclusive)
        machine_clock.wrong_by_s = NIGHT_S  # the channel has already read ahead
        await trio.sleep(SETTLE_S + 5)
        await send(hub, newer)
        assert await work(hub, exclusive) == newer
        if not restarts:
            machine_clock.wrong_by_s = 0
            await trio.sleep(SETTLE_S - 5)  # so the worker is waiting when the node follows the step
            await check_after_correction(hub)
    if restarts:
        machine_clock.wrong_by_s = 0
        async with hubs.run() as hub:
            await check_after_correction(hub)


@each_channel
async def test_a_backlog_of_many_pages_is_withheld_and_then_delivered(autojump_clock, machine_clock, hubs, exclusive):
    backlog = numbered(100, 1_300)
    async with hubs.run() as hub:
        await leave_commands(hub, exclusive)
        for number, body in enumerate(backlog):
            await hub.publish(f"sensors.{number % 8}", body)
        await trio.sleep(3)
    machine_clock.wrong_by_s = NIGHT_S
    async with hubs.run() as hub:
        await hub.publish_reliably("sensors.new", b"new")
        assert await work(hub, exclusive) == [b"new"]
        machine_clock.wrong_by_s = 0
        await trio.sleep(SETTLE_S + 5)
        assert sorted(await work(hub, exclusive)) == sorted([*OLD, *backlog])


async def test_a_durable_name_gets_a_gap_for_withheld_commands_and_they_stay_readable(
    autojump_clock, machine_clock, hubs
):
    async with hubs.run() as hub:
        await add_copy(hub, ttl_s=600)
        await send(hub, [b"first"])
        assert await read(hub, durable="valve") == [b"first"]
        await send(hub, OLD)
    machine_clock.wrong_by_s = NIGHT_S
    async with hubs.run() as hub:
        await send(hub, [b"new"])
        *gaps, last = await read(hub, durable="valve")
        assert (set(gaps), last) == ({"gap"}, b"new")
        assert hub.losses.unacknowledged
        assert await read(hub, last=True) == [b"new"]
    machine_clock.wrong_by_s = 0
    async with hubs.run() as hub:
        assert await read(hub) == [b"first", *OLD, b"new"]


@pytest.mark.parametrize("unread", [[], OLD], ids=["all read", "some unread"])
async def test_another_copy_reports_only_the_withheld_commands_that_were_not_read(
    autojump_clock, machine_clock, hubs, unread
):
    async with hubs.run() as hub, hubs.run("spare", hub) as spare:
        await add_copy(hub, ttl_s=600)
        await add_copy(spare, ttl_s=600)
        await send(hub, [b"first"])
        async with hub.subscribe("sensors.>", durable="valve") as messages:
            await anext(messages)
        await send(hub, unread)
    machine_clock.wrong_by_s = NIGHT_S
    async with hubs.run("spare") as spare, spare.subscribe("sensors.>", durable="valve") as messages:
        assert gaps_marked(await all_of(messages, 5)) == (["gap"] if unread else [])
        assert messages.lagged_total == len(unread)


async def test_a_reader_that_starts_before_the_removal_gets_no_expired_command(autojump_clock, machine_clock, hubs):
    async with hubs.run() as hub:
        await add_copy(hub, ttl_s=20)
        assert await read(hub, durable="valve") == []
        await send(hub, OLD)
    machine_clock.wrong_by_s = 25  # too short a leap to be doubted
    async with hubs.run() as hub:
        assert await read(hub, durable="valve") == ["gap"]


async def test_repair_does_not_renew_the_time_to_live(autojump_clock, machine_clock, hubs):
    async with hubs.run() as hub:
        await add_copy(hub, ttl_s=100)
        async with hubs.run("spare", hub) as spare:
            await add_copy(spare, ttl_s=100)
            await spare.queues.of().create_channel("readings", "work")
        await hub.publish("sensors.a", b"open")
        await trio.sleep(60)
        async with hubs.run("spare", hub) as spare:
            await trio.sleep(15)
            assert await stored(spare) == [b"open"]
            await trio.sleep(35)
            assert await work(spare, exclusive=False) == []
