"""A channel continues at another copy with exactly the messages that it had not finished."""

import pytest
import trio

from dep2p import ChannelLimits, ChannelNotFoundError, ProtocolError, StoreFullError
from dep2p.node.history.capture.repairing.repair import Repair
from dep2p.node.queues.broker.dead_letters import DeadLetters
from tests.node.history.capture.hubs import ROUND_S, billing, findings, hubs_and_app, publish, running, work


async def test_held_delayed_dead_and_replayed_jobs_come_again_from_a_log_in_another_order(
    autojump_clock, tmp_path, monkeypatch
):
    async def settle(job, number):
        if number in (1, 11):
            await job.requeue(delay_s=3_000)
        elif number in (3, 4, 5, 6, 7):
            await job.reject("bad")
        elif number != 19:
            await job.finish()

    async def store_only_at(hub, numbers):
        for number in numbers:
            await hub.publish("shop.placed", b"%d" % number, on_no_peers="ok")
        await trio.sleep(60)

    async def dead_ids(*numbers):
        return [each.id for each in await queues.dead_letters("events", "billing") if int(each.body) in numbers]

    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", 3)
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        await hubs.stop(second)
        await store_only_at(first, range(10))
        await hubs.stop(first)
        second = await hubs.start(second)
        await store_only_at(second, range(10, 20))
        first = await hubs.start(first)
        await trio.sleep(2 * ROUND_S)
        queues = await billing(app)
        assert await work(queues, settle) == list(range(20))
        await trio.sleep(ROUND_S)
        await queues.replay("events", "billing", await dead_ids(4, 5))
        await work(queues, lambda job, number: job.finish() if number == 4 else settle(job, number))
        await queues.replay("events", "billing", await dead_ids(5, 6))
        await queues.delete_dead_letters("events", "billing", await dead_ids(7))
        await hubs.lose(first)
        for _ in range(2):  # before and after the channel has continued
            await hubs.stop(second)
            second = await hubs.start(second)
            await billing(app)
        assert await work(await billing(app)) == [11, 19, 1, 3, 5, 6]
        await queues.seek("events", "billing", "start")
        assert len(await work(queues)) == 20


@pytest.mark.parametrize("undo", ["seek", "delete", "create"])
async def test_finished_messages_come_again_if_an_operator_has_asked_for_that(autojump_clock, tmp_path, undo):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        await publish(app, range(3))
        await work(await billing(app))
        await trio.sleep(ROUND_S)
        if undo == "seek":
            await first.queues.of().seek("events", "billing", "start")
        elif undo == "delete":
            await first.queues.of().delete_channel("events", "billing")
        await hubs.lose(first)
        if undo == "create":
            await app.queues.at(second.peer_id).create_channel("events", "billing", from_start=True)
        assert await work(await billing(app)) == [0, 1, 2]


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_without_the_channels_name_only_a_member_that_has_consumed_it_continues_it(
    autojump_clock, tmp_path, is_recorded
):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        await publish(app, [0])
        await work(app.queues.at(first.peer_id))
        await hubs.lose(first)
        await publish(app, [1])
        assert await work((app if is_recorded else second).queues.at(second.peer_id)) == [0, 1][is_recorded:]


async def test_a_receive_continues_the_channel_with_its_filter_limits_and_pause(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path) as (hubs, app, first, second):
        old, new = app.queues.at(first.peer_id), app.queues.at(second.peer_id)
        await old.create_channel("events", "billing", filter="header.test != 1")
        await old.set_channel_limits("events", "billing", ChannelLimits(max_attempts=9, backoff_s=(1, 10)))
        await publish(app, range(2))
        consumer = old.simple_consumer("events", "billing")
        await consumer.ack(*await consumer.receive(1))
        await old.pause("events", "billing")
        (before,) = (await old.info("events")).channels
        await hubs.lose(first)
        consumer = new.simple_consumer("events", "billing")
        assert await consumer.receive(from_start=True) == []
        (after,) = (await new.info("events")).channels
        assert (after.filter, after.limits) == (before.filter, before.limits)
        await new.resume("events", "billing")
        assert [each.body for each in await consumer.receive()] == [b"1"]


@pytest.mark.parametrize("how", ["replaced", "created again"])
async def test_progress_outlasts_the_end_of_both_copies_while_no_worker_runs(autojump_clock, tmp_path, how):
    async with hubs_and_app(tmp_path) as (hubs, app, *copies):
        await publish(app, range(3))
        await work(await billing(app), count=2)
        for each in copies:
            await trio.sleep(2 * ROUND_S)
            await (hubs.lose(each) if how == "replaced" else each.queues.of().delete("events"))
            await hubs.add_copy(None if how == "replaced" else each)
        assert await work(await billing(app)) == [2]


async def test_history_from_before_the_channel_stays_out_even_if_only_the_other_copy_keeps_it(autojump_clock, tmp_path):
    async with hubs_and_app(tmp_path, 0) as (hubs, app):
        first, _ = await hubs.add_copy(retention_s=20), await hubs.add_copy()
        await publish(app, range(3))
        await trio.sleep(60)
        await first.queues.of().create_channel("events", "billing", start="end")
        await publish(app, [3])
        await hubs.lose(first)
        assert await work(await billing(app)) == [3]


@pytest.mark.parametrize("is_finished", [True, False])
async def test_a_copy_reports_the_unfinished_messages_that_its_retention_removes(autojump_clock, tmp_path, is_finished):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, first):
        second = await hubs.add_copy(retention_items=2)
        await work(await billing(app))
        await publish(app, range(5))
        await trio.sleep(2 * ROUND_S)
        assert "has removed messages that the channel billing" in findings(second)
        if is_finished:
            await work(await billing(app))
        await hubs.lose(first)
        assert bool(findings(second)) != is_finished
        assert await work(await billing(app)) == ([] if is_finished else [3, 4])
        assert ["channel billing" in each.text for each in second.losses.unacknowledged] == [True][is_finished:]


@pytest.mark.parametrize("remedy", ["create", "delete"])
async def test_a_channel_whose_progress_was_never_translated_is_refused(autojump_clock, tmp_path, monkeypatch, remedy):
    async def fail(*_):
        raise ProtocolError("the link is lost")

    monkeypatch.setattr(Repair, "_list_keys", fail)
    async with hubs_and_app(tmp_path, 1) as (hubs, app, first):
        await publish(app, [0])
        await work(await billing(app))
        second = await hubs.add_copy()
        await hubs.lose(first)
        for attempt in (billing(app), work(app.queues.at(second.peer_id))):
            with pytest.raises(ChannelNotFoundError, match="Choose where it starts"):
                await attempt
        assert "create-channel events billing" in findings(second)
        if remedy == "create":
            await second.queues.of().create_channel("events", "billing", start="end")
        else:
            await second.queues.of().delete_channel("events", "billing")
        await trio.sleep(ROUND_S)
        assert (findings(second), await work(await billing(app))) == ("", [] if remedy == "create" else [0])


async def test_a_member_that_may_not_administer_a_copy_cannot_make_it_skip_messages(autojump_clock, tmp_path, caplog):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, first):
        second = await hubs.add_copy(access={"administer": "owner"})
        await second.queues.of().create_channel("events", "other")
        async with (await billing(app)).consume("events", "billing") as jobs:
            await publish(app, [0])
            await (await anext(jobs)).finish()
            await trio.sleep(ROUND_S)
            assert "queue-administer" in findings(second)
            await hubs.lose(first)
            with trio.fail_after(30):
                assert (await anext(jobs)).body == b"0", "it starts over, even without from_start"
        assert "starts over at the oldest message" in caplog.text


async def test_more_channels_than_a_copy_can_follow_are_reported(autojump_clock, tmp_path, monkeypatch):
    monkeypatch.setattr("dep2p.node.history.capture.channels.channel_reports.LISTED_MAX", 2)
    async with hubs_and_app(tmp_path) as (hubs, app, first, _), running(await billing(app)) as got:
        for name in ("second", "third"):
            await first.queues.of().create_channel("events", name)
        await publish(app, [0])
        await trio.sleep(ROUND_S)
        assert "The channel third of events" in findings(first)
        await hubs.lose(first)
        await publish(app, [1])
        assert got == [0, 1]


async def test_a_copy_that_cannot_read_its_dead_letters_still_serves_repair(autojump_clock, tmp_path, monkeypatch):
    async def fail(*_):
        raise StoreFullError("the disk is full")

    monkeypatch.setattr(DeadLetters, "unfinished", fail)
    async with hubs_and_app(tmp_path, 1) as (hubs, app, _):
        await publish(app, [0])
        await work(await billing(app))
        assert await work((await hubs.add_copy()).queues.of()) == [0]


@pytest.mark.parametrize(("change", "jobs"), [("pause", []), ("resume", [2]), ("create again", [1, 2])])
async def test_a_copy_that_was_down_learns_the_last_change_of_a_channel_from_a_third(
    autojump_clock, tmp_path, change, jobs
):
    async with hubs_and_app(tmp_path, 3) as (hubs, app, first, second, _):
        queues = first.queues.of()
        await publish(app, range(3))
        await work(await billing(app), count=2)
        if change == "resume":
            await queues.pause("events", "billing")
        await trio.sleep(ROUND_S)
        await hubs.stop(second)
        if change == "create again":
            await queues.delete_channel("events", "billing")
            await work(queues, count=1)
        else:
            await getattr(queues, change)("events", "billing")
        await trio.sleep(ROUND_S)
        await queues.delete("events")
        await hubs.start(second)
        await trio.sleep(3 * ROUND_S)
        assert await work(await billing(app)) == jobs
