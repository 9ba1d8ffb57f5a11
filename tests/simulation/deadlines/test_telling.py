"""Who learns of a command that has missed its deadline, and how."""

import logging
from functools import partial

import pytest
import trio

from dep2p import DeliveryExpiredError, Dep2pError, HandlerError, HistoryGap, Lagged, RetryMessage
from dep2p.protocols.delivery.outcome_codes import TOO_LATE
from tests.daemon.mqtt.world import packet
from tests.simulation.deadlines.door import TTL_S, play_door
from tests.simulation.deadlines.places import captured, notified, subscribed, watch


async def lost(client):
    return (await client.outbox.listing(failed=True)).items


async def findings(run, machine):
    return " ".join(each.text for each in await run.stage.findings(machine))


def test_a_receipt_says_unrun_only_of_a_command_that_cannot_have_begun():
    async def day(run, office, door):
        await notified(run, office, door)
        slow = await office.send(run.peers[1], "door", b"slow", reliable=True, ttl_s=TTL_S)
        with pytest.raises(DeliveryExpiredError, match="it began in time, or never will"):
            await slow.wait()
        await trio.sleep(90)
        assert await lost(office) == ()  # the handler has run to its end, and its answer corrects the list
        await run.world.stop_node(1, kill=False)
        await trio.sleep(5)
        await run.send(office)
        with pytest.raises(DeliveryExpiredError, match="it is unrun"):
            await run.sent[0].wait()

    assert play_door(day).others == ["warm", "slow"]


def test_a_handlers_text_does_not_pass_for_a_missed_deadline():
    async def day(run, office, door):
        @door.on_notify("door")
        async def obey(message):
            raise HandlerError(TOO_LATE.text)

        await door.handlers_ready()
        receipt = await office.send(run.peers[1], "door", b"open", reliable=True, ttl_s=TTL_S)
        assert (await receipt.until_ended(), receipt.code) == ("failed", "handler_failed")

    play_door(day)


@pytest.mark.parametrize("with_logger", [False, True])
def test_a_slow_loop_gets_each_reading_or_a_gap_and_neighbouring_gaps_merge(with_logger):
    got, gaps = [], []

    async def day(run, office, door):
        if with_logger:
            door.on_message("readings")(watch)
        async with door.subscribe("readings") as items:
            await trio.sleep(5)
            for _ in range(100):
                await office.publish_reliably("readings", b"21", ttl_s=30)
            with trio.move_on_after(240):
                async for item in items:
                    gaps.append(item.count) if isinstance(item, Lagged) else got.append(item)
                    await trio.sleep(1)
        assert len(await lost(office)) == (0 if with_logger else sum(gaps))

    play_door(day)
    assert 25 < len(got) <= 31 and len(got) + sum(gaps) == 100 and len(gaps) <= 2


@pytest.mark.parametrize("is_captured", [False, True])
def test_each_of_two_late_subscriptions_gets_one_gap_and_a_handler_logs_no_failure(is_captured, caplog):
    async def day(run, office, door):
        if is_captured:
            await captured(run, door)
        door.on_message("door.>", concurrency=2, order_by="topic")(run.obey)
        await subscribed(run, office)
        await run.nursery.start(run.loop, 1)
        await office.publish_reliably("door.front", b"slow")
        await run.publish(office)
        await trio.sleep(150)
        assert len(await lost(office)) == (not is_captured)

    with caplog.at_level(logging.WARNING, "dep2p.client"):
        run = play_door(day)
    assert (run.ages_s, run.gaps) == ([], 2)
    assert [each for each in caplog.messages if "failed" in each and "handler" in each] == []


def test_a_late_subscription_does_not_fail_a_command_that_another_has_begun():
    async def day(run, office, door):
        @door.on_message("door.front")
        async def open_slowly(message):
            await trio.sleep(60 if message.body == b"open" else 0)

        await subscribed(run, office)
        await office.publish_reliably("door.back", b"slow")
        await run.publish(office)
        await trio.sleep(150)
        assert run.sent[0].code != "too_late" and await lost(office) == ()

    run = play_door(day)
    assert (run.ages_s, run.gaps) == ([], 1)


def test_a_durable_name_gets_a_history_gap_and_check_warns():
    items = []

    async def day(run, office, door):
        await captured(run, office)
        for body, ttl_s in ((b"a", TTL_S), (b"b", TTL_S), (b"c", None)):
            await office.publish_reliably("door.front", body, ttl_s=ttl_s)
        await trio.sleep(30)
        for _ in range(2):  # the second finds its position behind them
            async with door.subscribe("door.>", durable="door") as messages:
                with trio.move_on_after(10):
                    async for item in messages:
                        items.append(item)
        assert "time to live had ended" in await findings(run, 1)

    play_door(day)
    gap, message = items
    assert (type(gap), gap.count, message.body) == (HistoryGap, 2, b"c")


def test_a_keys_next_command_runs_at_once_after_one_has_expired_while_it_was_set_aside():
    async def day(run, office, door):
        await captured(run, office)

        @door.on_message("door.>", durable="door", order_by="topic")
        async def obey(message):
            if message.body == b"jams":
                raise OSError("the lock is jammed")
            await run.obey(message)

        await trio.sleep(5)
        await office.publish_reliably("door.front", b"jams", ttl_s=70)
        await trio.sleep(200)
        await run.publish(office)

    (age_s,) = play_door(day).ages_s
    assert age_s < 0.5


@pytest.mark.parametrize(("ttl_s", "is_captured", "is_red"), [(10, False, False), (400, False, True), (10, True, True)])
def test_only_a_short_command_that_no_capture_has_missed_leaves_check_quiet(ttl_s, is_captured, is_red):
    async def day(run, office, door):
        await (captured(run, door) if is_captured else subscribed(run, office))
        await run.world.stop_node(1, kill=False)
        await office.publish_reliably("door.front", b"open", ttl_s=ttl_s)
        await run.world.skip(ttl_s + 10, 5)
        for _ in range(2):
            assert len(await lost(office)) == 1
            assert ("has failed" in await findings(run, 0)) == is_red
            await run.stage.stop(0)
            await run.stage.start(0)

    play_door(day)


@pytest.mark.parametrize("how", ["id", "expired"])
def test_a_replay_of_everything_leaves_out_what_has_expired_unless_it_is_asked_for(how):
    async def day(run, office, door):
        @door.on_notify("orders")
        async def take(message):
            if not run.ages_s and run.now() < mended_s:
                raise HandlerError("the database is down")
            await run.obey(message)

        await door.handlers_ready()
        mended_s = run.now() + 30
        await office.send(run.peers[1], "orders", b"order", reliable=True)
        await office.send(run.peers[1], "orders", b"rejected", reliable=True, ttl_s=TTL_S)
        await run.send(office)
        await trio.sleep(60)
        door.on_notify("door")(run.obey)
        await door.handlers_ready()
        assert await office.outbox.replay() == 1
        if how == "id":
            assert [await office.outbox.replay(each.id) for each in await lost(office)] == [1, 1]
        else:
            assert await office.outbox.replay(expired=True) == 2

    run = play_door(day)
    assert (run.others, len(run.ages_s)) == (["order", "rejected"], 1)


def test_a_device_gets_a_programs_deadline_as_its_expiry_and_a_release_instead_of_a_late_resend():
    async def day(run, office, door):
        device = await run.device(1, qos=2)
        await trio.sleep(5)
        await run.publish(office)
        _, published = await device.read()
        assert published.endswith(b"\2" + TTL_S.to_bytes(4) + b"open")
        await device.send(packet(0x40, published[12:14]))
        await run.device_publishes(1, qos=2)
        kind, published = await device.read()
        assert kind == 0x34
        await trio.sleep(30)
        device = await run.device(1, subscribes=False)
        kind, released = await device.read()
        assert (kind, released[:2]) == (0x62, published[12:14])

    play_door(day, options=("hub-listeners",))


@pytest.mark.parametrize("site", [0, 1])
def test_the_expiry_of_an_mqtt_message_without_qos_holds_for_a_busy_program(site):
    async def day(run, office, door):
        await subscribed(run, office)
        await office.publish_reliably("door.front", b"slow")
        await trio.sleep(1)
        await run.device_publishes(site, qos=0)

    run = play_door(day, options=("hub-listeners",))
    assert (run.ages_s, run.gaps) == ([], 1)


def test_a_nodes_own_loop_and_handler_of_sends_skip_what_is_late():
    async def day(run, office, door):
        async with run.world.node(1).listen("door") as items:
            await run.send(office)
            await office.send(run.peers[1], "door", b"next", reliable=True)
            await trio.sleep(30)
            await run.obey(await anext(items))

    run = play_door(day)
    assert (run.ages_s, run.others, run.receipt) == ([], ["next"], "expired")


def test_a_worker_leaves_a_dead_letter_of_a_late_job_which_runs_when_it_is_replayed():
    async def day(run, office, door):
        queues = office.queues.of()
        await queues.create("jobs")
        await queues.create_channel("jobs", "doors")
        await queues.send("jobs", b"slow")
        run.sent = [await queues.send("jobs", b"open", ttl_s=TTL_S, headers={"by": "ann"})]
        await trio.sleep(1)
        async with door.queues.of().consume("jobs", "doors", max_in_flight=8) as jobs:
            await run.obey(job := await anext(jobs))
            await job.finish()
            run.nursery.start_soon(partial(replay_later, queues))
            job = await anext(jobs)
            assert (job.body, job.headers) == (b"open", {"by": "ann"}) and run.others == ["slow", "replayed"]
            await job.finish()

    async def replay_later(queues):
        await trio.sleep(5)
        (letter,) = await queues.dead_letters("jobs", "doors")
        runs[0].others.append("replayed")
        await queues.replay("jobs", "doors", [letter.id])

    async def remembered(run, office, door):
        runs.append(run)
        await day(run, office, door)

    runs = []
    assert play_door(remembered).receipt == "good"


def test_a_job_whose_delay_outlasts_its_time_to_live_is_refused():
    async def day(run, office, door):
        queues = office.queues.of()
        await queues.create("jobs")
        with pytest.raises(Dep2pError, match="could never run"):
            await queues.send("jobs", b"open", ttl_s=60, delay_s=60)
        await (await queues.send("jobs", b"open", ttl_s=60, delay_s=50)).wait()

    play_door(day)


def test_a_loop_with_a_count_gets_another_job_for_a_late_one():
    async def day(run, office, door):
        queues = office.queues.of()
        await queues.create("jobs")
        for body, ttl_s in ((b"slow", None), (b"open", TTL_S), (b"next", None)):
            await (await queues.send("jobs", body, host=run.peers[0], ttl_s=ttl_s)).wait()
        with trio.fail_after(50):
            async with door.queues.of().consume("jobs", "doors", max_in_flight=8, count=2) as jobs:
                async for job in jobs:
                    await run.obey(job)
                    await job.finish()

    run = play_door(day)
    assert (run.ages_s, run.others) == ([], ["slow", "next"])


@pytest.mark.parametrize("mode", ["normal", "fifo"])
def test_a_handler_of_jobs_is_not_tried_again_after_the_deadline(mode):
    async def day(run, office, door):
        async def fail(job):
            run.note(job.body)
            assert not job.headers
            if job.body == b"open":
                raise RetryMessage(delay_s=TTL_S * 0.6)

        queues = office.queues.of()
        await queues.create("jobs")
        async with door.queues.of().consumer("jobs", "doors", fail, mode=mode):
            await trio.sleep(5)
            run.sent_s = run.now()
            for body, ttl_s in ((b"open", TTL_S), (b"next", None)):
                await queues.send("jobs", body, key="door", host=run.peers[0], ttl_s=ttl_s)
            await trio.sleep(30)
        assert len(await queues.dead_letters("jobs", "doors")) == 1

    run = play_door(day)
    assert (len(run.ages_s), run.others) == (2, ["next"])
