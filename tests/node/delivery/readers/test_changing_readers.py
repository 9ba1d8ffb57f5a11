"""Messages belong to readers: they outlast the operator's changes, and one reader's fate does not touch another's."""

from collections import Counter
from contextlib import AsyncExitStack
from unittest.mock import patch

import pytest
import trio

from dep2p import Identity, Lagged
from dep2p.errors import NoPeersSubscribedError
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.receiving.topic_receiver import TopicReceiver
from dep2p.node.delivery.types import AWAITS_CAPTURE, AWAITS_WORKER
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read, without_holder
from tests.node.delivery.readers.changing_readers_setup import capture, dead_capture, history, publish


def is_clean(node):
    return not (node.delivery().outbox() or node.delivery().lost() or node.losses.unacknowledged)


@pytest.mark.long_except("True-True")
@pytest.mark.parametrize("is_leaf", [False, True])
@pytest.mark.parametrize("is_removed_first", [False, True])
def test_a_new_capture_takes_over_the_backlog_of_a_removed_one(tmp_path, is_leaf, is_removed_first):
    async def story(fleet):
        sent, old = numbers(30), await dead_capture(fleet, is_leaf)
        async with fleet.running("site") as site:
            await trio.sleep(30)
            await publish(site, sent[:20])
            if is_removed_first:
                await fleet.hub.governance().remove(old)
                await trio.sleep(30)
                assert {each.code for each in site.delivery().outbox()} == {AWAITS_CAPTURE.code}
        async with fleet.running("site") as site, fleet.hub.subscribe("a.>") as live:
            await trio.sleep(30)
            await capture(fleet.hub)
            await publish(site, sent[20:])
            assert await read(live, 10) == sent[20:]
            if not is_removed_first:
                await fleet.hub.governance().remove(old)
            assert await history(fleet.hub) == sent
            assert is_clean(site)

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_capture_of_last_values_does_not_stand_in_for_a_full_one(fleet):
    old = await dead_capture(fleet)
    async with fleet.running("site") as site:
        await publish(site, numbers(3))
        await capture(fleet.hub, capture_last=True)
        await fleet.hub.governance().remove(old)
        await trio.sleep(30)
        assert [each.code for each in site.delivery().outbox()] == [AWAITS_CAPTURE.code] * 3


@in_a_fleet
async def test_a_replay_for_a_removed_capture_reaches_the_new_one(fleet):
    old = await dead_capture(fleet)
    async with fleet.running("site") as site:
        await site.publish_reliably("a.b", b"late", ttl_s=1)
        await trio.sleep(5)
        await capture(fleet.hub)
        await fleet.hub.governance().remove(old)
        await trio.sleep(5)
        assert await site.outbox.replay(expired=True) == 1
        assert await history(fleet.hub) == [b"late"]
        assert is_clean(site)


@in_a_fleet
async def test_what_a_deleted_capture_refuses_waits_for_the_next(fleet):
    await dead_capture(fleet)
    async with fleet.running("site") as site:
        with without_holder(site):
            await publish(site, numbers(5))
    async with fleet.running("old") as old:
        await old.queues.of("fleet").delete("history")
        async with fleet.running("site") as site:
            assert [each.code for each in site.delivery().outbox()] == [AWAITS_CAPTURE.code] * 5
            await capture(old)
            assert await history(old) == numbers(5)
            assert is_clean(site)


@in_a_fleet
async def test_a_backfill_that_stops_halfway_goes_on_before_later_messages(fleet):
    sent, copy_page, pages = numbers(40), Backfill._copy_page, []

    async def one_page(*arguments):
        if pages:
            await trio.sleep_forever()
        pages.append(await copy_page(*arguments))
        return pages[0]

    await dead_capture(fleet)
    with patch.object(Backfill, "_copy_page", one_page), patch("dep2p.node.delivery.absent.backfill.PAGE_ITEMS", 8):
        async with fleet.running("site") as site:
            await publish(site, sent[:30])
            await capture(fleet.hub)
            await publish(site, sent[30:])
            assert await history(fleet.hub) == sent[:8]
    async with fleet.running("site"):
        assert await history(fleet.hub) == sent


@in_a_fleet
async def test_a_member_that_first_starts_offline_keeps_its_messages_for_readers_that_it_cannot_know(fleet):
    await capture(fleet.hub)
    fleet.identities["site"] = Identity.generate()
    fleet.network.partition(fleet.hub.peer_id, fleet.identities["site"].peer_id)
    async with fleet.running("site") as site, site.subscribe("a.>") as own:
        published = await publish(site, numbers(5))
        assert await read(own) == numbers(5) and published[0].missing
        fleet.network.heal()
        await published[-1].wait()
        assert await history(fleet.hub) == numbers(5)
        assert is_clean(site)


@in_a_fleet
async def test_a_subscriber_that_has_ended_is_no_reader(fleet):
    async with fleet.running("site") as site, fleet.running("visitor") as visitor:
        async with (await visitor.join("a.b")).subscribe():
            await trio.sleep(5)
        for _ in range(20):
            await trio.sleep(4)
            with pytest.raises(NoPeersSubscribedError):
                await publish(site, [b""])


@in_a_fleet
async def test_a_subscriber_that_was_away_too_long_gets_a_gap(fleet):
    await capture(fleet.hub)
    async with fleet.running("site", pubsub_absent_subscriber_s=20, delivery_age_max_s=20) as site:
        await fleet.leave_subscribed("laptop", "a.>")
        for body in numbers(3):
            await (await site.publish_reliably("a.b", body)).wait()
        async with fleet.running("laptop") as laptop, laptop.subscribe("a.>") as messages:
            await publish(site, [b"next"])
            assert await read(messages) == [Lagged(3), b"next"]


@in_a_fleet
async def test_a_stuck_subscriber_does_not_stop_a_publisher_that_waits_for_a_capture(fleet):
    await capture(fleet.hub)
    async with fleet.running("laptop") as laptop, laptop.subscribe("a.>") as messages:
        async with fleet.running("site", delivery_queue_items_max=4) as site:
            await (await publish(site, numbers(20), wait_for=1))[-1].wait()
            assert await read(messages) == numbers(20)


@in_a_fleet
async def test_an_absent_subscriber_makes_room_for_an_absent_capture(fleet):
    await dead_capture(fleet)
    async with fleet.running("site", delivery_disk_bytes_max=2_000_000, delivery_lost_bytes_max=1_000) as site:
        await fleet.leave_subscribed("laptop", "photos")
        await publish(site, [bytes(100_000)] * 8, "photos")
        await publish(site, [bytes(100_000)] * 15)
        await trio.sleep(5)
        waiting = Counter(each.topic for each in site.delivery().outbox())
        assert waiting["a.b"] == 15 and waiting["photos"] <= 2
        assert sum(each.count for each in site.losses.unacknowledged) == 8 - waiting["photos"]


@in_a_fleet
async def test_a_returning_worker_repeats_no_job_of_another(fleet):
    async with fleet.hub.subscribe("a.>", group="g") as staying, fleet.running("site") as site:
        async with fleet.running("worker") as worker, worker.subscribe("a.>", group="g"):
            await trio.sleep(5)
        await trio.sleep(5)
        await publish(site, numbers(20))
        assert await read(staying) == numbers(20)
        async with fleet.running("worker") as worker, worker.subscribe("a.>", group="g") as returned:
            assert await read(returned) == []
        assert is_clean(site)


@pytest.mark.long_except("dies")
@pytest.mark.parametrize("end", ["unsubscribes", "dies"])
def test_unconfirmed_jobs_move_although_a_subscriber_beside_their_worker_has_read_them(tmp_path, end):
    async def story(fleet):
        async with fleet.running("worker") as worker, fleet.running("site") as site, AsyncExitStack() as working:
            await working.enter_async_context(worker.subscribe("a.>", group="g"))
            async with fleet.hub.subscribe("a.>", group="g") as staying, worker.subscribe("a.>") as beside:
                await trio.sleep(1)
                published = await publish(site, numbers(20))
                assert await read(beside, 5) == numbers(20)
                assert len(first := await read(staying, 5)) == 19, "the other worker holds one job"
                if end == "unsubscribes":
                    await working.aclose()
                else:
                    worker.host.kill()
                assert sorted(first + await read(staying)) == sorted(numbers(20))
                assert {each.acknowledged_by for each in published} == {(worker.peer_id, fleet.hub.peer_id)}
                assert is_clean(site)

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_publishes_that_an_earlier_release_left_behind_a_waiting_send_move_to_their_own_lane(fleet):
    async with fleet.running("site") as site:
        await fleet.leave_subscribed("reader", "a.>")
        peer, delivery = fleet.identities["reader"].peer_id, site.delivery()
        await site.send(peer, "unserved", b"", reliable=True, ttl_s=WEEK_S)
        with without_holder(site), patch.object(delivery.log, "lane_of_topic", return_value=delivery.log.lane(peer, 0)):
            await publish(site, numbers(5))
        delivery.context.note("publishes apart", None)
    async with fleet.running("site") as site:
        await publish(site, [b"5"])
        assert site.delivery().log.lane(peer, 0).backlog == 1
        async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
            assert await read(messages) == numbers(6)


@in_a_fleet
async def test_the_file_shrinks_after_a_backlog(fleet):
    def megabytes():
        return sum(each.stat().st_size for each in (fleet.folder / "site").glob("delivery.sqlite*")) // 10**6

    async with fleet.running("site") as site:
        await fleet.leave_subscribed("reader", "a.>")
        await publish(site, [bytes(500_000)] * 40)
        assert megabytes() > 20
        site.outbox.drop()
        await trio.sleep(5)
        assert megabytes() < 5


@in_a_fleet
async def test_copies_do_not_multiply_while_two_captures_come_and_go(fleet):
    sent, rounds = numbers(3), 4
    async with fleet.running("site") as site, fleet.running("other") as other:
        await capture(other)
        with patch.object(TopicReceiver, "_keep", return_value=False):  # as on full disks
            await publish(site, sent)
            for _ in range(rounds):
                await capture(fleet.hub, "second")
                await other.queues.of("fleet").delete("history")
                await trio.sleep(30)
                await capture(other)
                await fleet.hub.queues.of("fleet").delete("second")
                await trio.sleep(30)
            assert len(sent) <= len(site.delivery().outbox()) <= len(sent) * (1 + 2 * rounds)
        await trio.sleep(120)
        assert await history(other) == sent


@in_a_fleet
async def test_a_subscriber_that_only_seemed_absent_for_long_gets_what_has_not_expired(fleet):
    await capture(fleet.hub)
    async with fleet.running("laptop") as laptop, laptop.subscribe("a.>") as messages:
        async with fleet.running("site") as site:
            await fleet.cut(site, fleet.hub, laptop)
        async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
            await trio.sleep(300)
            await site.publish_reliably("a.b", b"expires", ttl_s=5)
            await site.publish_reliably("a.b", b"waits", ttl_s=200)
            await trio.sleep(10)
            fleet.network.heal()
            assert Counter(await read(messages, 150)) == {b"waits": 1, Lagged(1): 1}


@in_a_fleet
async def test_a_subscriber_that_is_absent_for_long_gets_a_gap_from_a_leaf_that_was_cut_off(fleet):
    await capture(fleet.hub)
    async with fleet.running("site", is_leaf=True, pubsub_absent_subscriber_s=20) as site:
        async with fleet.running("laptop") as laptop, laptop.subscribe("a.>") as messages:
            await trio.sleep(5)
            await publish(site, [b"first"])
            assert await read(messages, 5) == [b"first"]
        await trio.sleep(200)
        await fleet.cut(site, fleet.hub)
    async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
        await site.publish_reliably("a.b", b"missed", ttl_s=200)
        fleet.network.heal()
        await trio.sleep(120)
        async with fleet.running("laptop") as laptop, laptop.subscribe("a.>") as messages:
            await trio.sleep(5)
            await publish(site, [b"next"])
            assert await read(messages) == [Lagged(1), b"next"]


@in_a_fleet
async def test_an_outage_lists_no_loss_for_a_subscriber_that_had_gone_before(fleet):
    await capture(fleet.hub)
    async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
        await fleet.leave_subscribed("laptop", "a.>")
        await trio.sleep(300)
        await site.publish_reliably("a.b", b"before", ttl_s=200)
        await trio.sleep(5)
        await fleet.cut(site, fleet.hub)
    async with fleet.running("site", pubsub_absent_subscriber_s=20) as site:
        await site.publish_reliably("a.b", b"during", ttl_s=200)
        fleet.network.heal()
        await trio.sleep(300)
        assert is_clean(site)


@in_a_fleet
async def test_a_job_of_a_removed_member_says_that_it_waits_for_another_worker(fleet):
    async with fleet.running("old") as old, old.subscribe("jobs", group="workers"):
        await trio.sleep(5)
    await fleet.hub.publish_reliably("jobs", b"1", ttl_s=3_600)
    await fleet.hub.governance().remove(old.peer_id)
    await trio.sleep(5)
    assert [each.code for each in fleet.hub.delivery().outbox()] == [AWAITS_WORKER.code]
    async with fleet.running("new") as new, new.subscribe("jobs", group="workers") as jobs:
        assert await read(jobs) == [b"1"]
