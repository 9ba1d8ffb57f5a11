"""What retention keeps from a channel or a durable name is fetched after all, or reported."""

import pytest
import trio

from tests.node.history.capture.author_order_setup import miss, publish
from tests.node.history.capture.capture_setup import all_of, fleet
from tests.node.history.capture.hubs import ROUND_S, billing, findings, hubs_and_app, running, work
from tests.node.history.capture.repair_setup import add_copy, cut_off, network

__all__ = ["network"]


def causes(node):
    return " ".join(each.cause for each in node.losses.unacknowledged)


@pytest.mark.parametrize("style", ["push", "fifo"])
@pytest.mark.parametrize("bound", [{"items_max": 10}, {"retention_s": 30}], ids=",".join)
async def test_a_channel_gets_messages_that_are_older_than_its_copy_keeps(autojump_clock, tmp_path, bound, style):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        first, second = await hubs.add_copy(**bound), await hubs.add_copy()
        async with running(await billing(app), style) as got:
            await miss(hubs, app, first, range(1, 8))
            await hubs.stop(second)
            first = await hubs.start(first)
            await publish(app, range(8, 40), 4)
            await hubs.stop(first)  # what it knows of its removals must be stored
            first = await hubs.start(first)
            await hubs.start(second)
            await trio.sleep(90)
        assert (sorted(got), causes(first)) == (list(range(40)), "")


@pytest.mark.parametrize("newer", [0, 30], ids=["they have expired", "newer ones have pushed them out"])
async def test_messages_that_the_other_copy_has_removed_are_a_recorded_loss(autojump_clock, tmp_path, newer):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        bound = {"items_max": 10} if newer else {"retention_s": 10}
        first, second = await hubs.add_copy(**bound), await hubs.add_copy(**bound)
        async with running(await billing(app)) as got:
            await miss(hubs, app, first, range(1, 8))
            await hubs.stop(second)
            first = await hubs.start(first)
            await publish(app, range(8, 8 + newer), 2)
            if newer:  # in a race with repair, the first copy could still fetch them
                await hubs.stop(first)
            await hubs.start(second)
            if newer:
                await publish(app, range(38, 50), 0.5)
                first = await hubs.start(first)
            await trio.sleep(90)
        assert 7 not in got
        assert "before its channels could get them" in causes(first)


async def test_a_short_retention_and_an_outage_alone_are_no_loss(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        first, second = await hubs.add_copy(items_max=10), await hubs.add_copy(items_max=10)
        async with running(await billing(app)) as got:
            await publish(app, range(30), 0.5)
            await hubs.stop(second)
            await publish(app, range(30, 60), 0.5)
            second = await hubs.start(second)
            await trio.sleep(90)
        assert (got, causes(first), causes(second)) == (list(range(60)), "", "")


async def test_a_reader_does_not_skip_what_a_third_copy_has_brought_to_the_second(autojump_clock, network):
    async with fleet(4, 1, network=network) as (first, second, third, device):
        await add_copy(second)
        await add_copy(third)
        async with first.subscribe("sensors.>", durable="x") as messages:
            await device.publish("sensors.a", b"0")
            assert await all_of(messages, 20) == [b"0"]
            for each in (first, second):
                await cut_off(network, each, [third, device])
            await device.publish("sensors.a", b"missed")
            await trio.sleep(150)
            network.heal()
            await cut_off(network, third, [first, second, device])
            await trio.sleep(60)
            await device.publish("sensors.a", b"1")
            assert await all_of(messages, 5) == [b"1"]
            await first.queues.of().empty_all("readings")
            await trio.sleep(20)  # it has compared with the second since
            network.heal()
            await cut_off(network, first, [third])
            assert await all_of(messages, 80) == []
        await third.queues.of().delete("readings")
        await first.queues.of().delete("readings")
        await trio.sleep(1)
        async with first.subscribe("sensors.>", durable="x") as messages:
            assert await all_of(messages, 15) == [b"missed"]


@pytest.mark.parametrize(("own_s", "other_s"), [(30, 30), (3_000, 30), (30, 3_000)])
async def test_a_dead_letter_that_the_other_copy_lacks_is_a_warning_and_then_a_loss(
    autojump_clock, tmp_path, own_s, other_s
):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        first, second = await hubs.add_copy(retention_s=own_s), await hubs.add_copy(retention_s=other_s)
        await publish(app, [0])
        assert await work(await billing(app), lambda job, _: job.reject("no such customer")) == [0]
        await trio.sleep(ROUND_S)
        assert findings(second) == ""
        await trio.sleep(60)
        is_lost = other_s == 30
        assert ("has dead letters" in findings(second)) == is_lost
        await hubs.lose(first)
        assert await work(await billing(app)) == ([] if is_lost else [0])
        assert ("dead letters of the channel billing" in causes(second)) == is_lost


async def test_the_warning_ends_when_the_dead_letter_is_replayed(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        first, second = await hubs.add_copy(retention_s=30), await hubs.add_copy(retention_s=30)
        await publish(app, [0])
        await work(await billing(app), lambda job, _: job.reject("no such customer"))
        await trio.sleep(60)
        await first.queues.of().replay_all("events", "billing")
        await trio.sleep(ROUND_S)
        assert "has dead letters" in findings(second), "the replay is unfinished"
        assert await work(await billing(app)) == [0]
        await trio.sleep(ROUND_S)
        assert findings(second) == ""


@pytest.mark.parametrize("style", ["push", "fifo"])
@pytest.mark.parametrize("channel", [None, "billing"], ids=["the queue", "the channel"])
async def test_workers_get_nothing_from_before_an_emptying(autojump_clock, tmp_path, channel, style):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        async with running(await billing(app), style):
            await miss(hubs, app, first, range(1, 8))
        await hubs.stop(second)
        first = await hubs.start(first)
        await publish(app, range(8, 12), 1)
        queues = first.queues.of()
        await (queues.empty("events", channel) if channel else queues.empty_all("events"))
        async with running(queues, style) as got:
            await hubs.start(second)
            await trio.sleep(90)
            await publish(app, [12], 5)
        assert (got, causes(first), findings(first)) == ([12], "", "")
