"""A deadline costs a punctual command nothing, and takes nothing from a reader that wants everything."""

from functools import partial

import pytest
import trio

from tests.simulation.deadlines.door import play_door
from tests.simulation.deadlines.places import captured, notified, subscribed
from tests.simulation.scripted import DAY_S


async def command(run, office, body, ttl_s):
    return await office.send(run.peers[1], "door", body, reliable=True, ttl_s=ttl_s)


def test_a_short_command_on_a_far_link_takes_no_longer_than_any_other():
    took_s = {}

    async def day(run, office, door):
        @door.on_notify("door")
        async def obey(message):
            took_s[message.body] = trio.current_time() - sent_s

        await door.handlers_ready()
        for body, ttl_s, pause_s in ((b"a", None, 900), (b"new link", 2, 5), (b"open link", 2, 5), (b"b", None, 5)):
            sent_s = trio.current_time()
            await command(run, office, body, ttl_s)
            await trio.sleep(pause_s)

    play_door(day, latency_s=0.4)
    assert took_s[b"new link"] < took_s[b"a"] + 0.05 and took_s[b"open link"] < took_s[b"b"] + 0.05


def test_a_stall_while_the_link_opens_does_not_count_twice():
    async def day(run, office, door):
        door.on_notify("door")(run.obey)
        await door.handlers_ready()
        with run.world.network.cut([1], is_one_way=True):
            await command(run, office, b"first", 5)
            await trio.sleep(3)

    assert play_door(day).others == ["first"]


def test_commands_run_during_and_after_a_failure_of_the_way_back():
    async def day(run, office, door):
        await notified(run, office, door)
        await (await command(run, office, b"first", 3)).wait()
        with run.world.network.cut([1], is_one_way=True):
            await trio.sleep(1)
            await command(run, office, b"during", 3)
            await trio.sleep(7)
        await trio.sleep(0.1)
        await command(run, office, b"after", 3)

    assert play_door(day).others == ["warm", "first", "during", "after"]


@pytest.mark.parametrize("days", [3, -3])
def test_commands_run_although_no_clocks_agree_and_all_links_are_old(days):
    async def day(run, office, door):
        queues = office.queues.of()
        await queues.create("archive", {"capture": "kept.>"})
        await queues.create("jobs")
        await queues.create_channel("jobs", "doors")
        door.on_notify("door")(run.obey)
        door.on_message("door.>")(run.obey)
        door.on_message("kept.>", durable="door")(run.obey)
        async with door.queues.of().consumer("jobs", "doors", run.obey):
            run.world.set_clock(1, days * DAY_S)
            for pause_s in (0, DAY_S):  # in a day, two clocks may drift apart by more than the time to live
                await run.world.skip(pause_s, 1)
                await trio.sleep(60)
                await command(run, office, b"send", 3)
                await office.publish_reliably("door.front", b"publish", ttl_s=3)
                await office.publish_reliably("kept.front", b"kept", ttl_s=3)
                await queues.send("jobs", b"job", ttl_s=3)
                await trio.sleep(10)

    assert sorted(play_door(day).others) == sorted(["send", "publish", "kept", "job"] * 2)


@pytest.mark.parametrize("options", [{"since_s": 3_600}, {"last": True}, {"durable": "d", "include_expired": True}])
def test_history_keeps_a_message_whose_time_to_live_has_ended(options):
    async def day(run, office, door):
        await captured(run, office)
        await run.publish(office)
        await run.sent[0].wait()
        await run.world.skip(600, 10)
        await run.nursery.start(partial(run.loop, 1, **options))

    run = play_door(day)
    assert (len(run.ages_s), run.gaps) == (1, 0)


@pytest.mark.parametrize("options", [{}, {"group": "doors"}])
def test_a_slow_reader_can_ask_for_expired_messages_beside_one_that_does_not(options):
    strict = []

    async def day(run, office, door):
        @door.on_message("door.>")
        async def obey(body: bytes):
            strict.append(body)
            await trio.sleep(20)

        await subscribed(run, office, include_expired=True, **options)
        await office.publish_reliably("door.front", b"slow")
        await run.publish(office)

    run = play_door(day)
    assert (len(run.ages_s), run.gaps, strict) == (1, 0, [b"warm", b"slow"])


def test_a_message_without_a_chosen_time_to_live_outlasts_the_default_in_a_buffer():
    async def day(run, office, door):
        async with door.subscribe("door.>") as items:
            await trio.sleep(5)
            await office.publish_reliably("door.front", b"old")
            await trio.sleep(5)
            await run.world.skip(31 * DAY_S, 2)
            await run.obey(await anext(items))

    assert play_door(day).others == ["old"]
