"""The log keeps what it has accepted: in order, through outages and restarts, and in bounded memory."""

from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import Identity, Lagged
from dep2p.errors import DeliveryFailedError, DeliveryQueueFullError
from dep2p.protocols.delivery.states import DeliveryState
from tests.node.delivery.log.log_setup import (
    WEEK_S,
    in_a_fleet,
    no_room_for_losses,
    numbers,
    read,
)


@pytest.mark.long
@in_a_fleet
async def test_a_long_backlog_waits_on_disk_and_arrives_in_order_after_a_restart(fleet):
    sent = numbers(2_500)
    async with fleet.running("device") as device:
        await fleet.leave_subscribed("reader", "a.>")
        for body in sent[:-1]:
            await device.publish_reliably("a.b", body, ttl_s=WEEK_S)
    async with fleet.running("device") as device:
        last = await device.publish_reliably("a.c", sent[-1], ttl_s=WEEK_S)
        assert [each.backlog for each in device.delivery().oldest()] == [len(sent)]
        assert sum(each.items for each in device.delivery().log.lanes.values()) < len(sent) / 2
        async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
            assert await read(messages) == sent
        await last.wait()
        assert not device.delivery().outbox()


@in_a_fleet
async def test_a_body_is_stored_once_for_all_readers(fleet):
    absent, body = [Identity.generate().peer_id for _ in range(50)], bytes(range(256)) * 1_000
    store = fleet.hub.delivery().context.journal.store
    await fleet.hub.publish_reliably("a", b"", absent[:1])
    before = store.used_bytes
    await fleet.hub.publish_reliably("a", body, absent)
    assert len(body) < store.used_bytes - before < 2 * len(body)
    assert fleet.hub.delivery().drop() == 51
    await trio.sleep(5)
    assert store.used_bytes - before < len(body) / 2


@in_a_fleet
async def test_concurrent_publishes_share_their_commits(fleet):
    async with fleet.running("reader") as reader:
        await reader.queues.of("fleet").create("history", {"capture": "a"})
        await trio.sleep(10)
        counters = fleet.hub.delivery().context.journal.counters
        before = counters["commits"]
        async with trio.open_nursery() as nursery:
            for body in numbers(256):
                nursery.start_soon(fleet.hub.publish_reliably, "a", body)
        await fleet.hub.delivery().flush()
        assert counters["commits"] - before < 10
        async with reader.subscribe("a", since_s=600) as history:
            assert sorted(await read(history)) == sorted(numbers(256))


@pytest.mark.long
@in_a_fleet
async def test_a_stuck_subscription_delays_no_other_of_its_node(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("bulk") as bulk, reader.subscribe("alarm") as alarms:
        await trio.sleep(5)
        for body in numbers(1_500):
            await fleet.hub.publish_reliably("bulk", body, ttl_s=WEEK_S)
        await fleet.hub.publish_reliably("alarm", b"fire")
        assert await read(alarms, 1) == [b"fire"]
        assert await read(bulk) == numbers(1_500)


@in_a_fleet
async def test_a_stuck_subscriber_does_not_starve_the_capture_of_its_node(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a", buffer_items=8) as stuck:
        await reader.queues.of("fleet").create("history", {"capture": "a"})
        await trio.sleep(10)
        for body in numbers(40):
            await fleet.hub.publish_reliably("a", body)
            await trio.sleep(0.1)
        async with reader.subscribe("a", since_s=600) as history:
            assert await read(history, 20) == numbers(40)
        assert await read(stuck, 20) == numbers(40)


@in_a_fleet
async def test_a_named_worker_leaves_no_late_job_to_a_newcomer(fleet):
    await fleet.leave_subscribed("worker", "jobs")
    for body in numbers(20):
        await fleet.hub.publish_reliably("jobs", body, [fleet.identities["worker"].peer_id])
    async with fleet.running("newcomer") as newcomer, newcomer.subscribe("jobs", group="workers"):
        async with fleet.running("worker") as worker, worker.subscribe("jobs", group="workers") as jobs:
            assert await read(jobs) == numbers(20)


@in_a_fleet
async def test_a_subscriber_hears_once_of_what_expired_before_the_publisher_restarted(fleet):
    async with fleet.hub.subscribe("a.>") as messages:
        async with fleet.running("device") as device:
            await fleet.cut(device, fleet.hub)
            for body in numbers(3):
                await device.publish_reliably("a.b", body, ttl_s=1)
            await trio.sleep(5)
        fleet.network.heal()
        for expected in ([Lagged(3), b"next"], [b"next"]):
            async with fleet.running("device") as device:
                await device.publish_reliably("a.c", b"next")
                assert await read(messages) == expected


@in_a_fleet
async def test_a_gap_is_reported_although_it_travels_with_a_repeated_message(fleet):
    async with fleet.hub.subscribe("a") as messages, fleet.running("device") as device:
        await device.publish_reliably("a", b"unconfirmed", ttl_s=WEEK_S)
        await trio.sleep(1)
        await fleet.cut(device, fleet.hub)
        for connection in device.host.connections(fleet.hub.peer_id):
            connection.abort("the link is cut")
        assert await read(messages, 1) == [b"unconfirmed"]
        await device.publish_reliably("a", b"brief", ttl_s=1)
        await trio.sleep(5)
        fleet.network.heal()
        assert await read(messages) == [Lagged(1)]


@in_a_fleet
async def test_a_leaf_without_its_hub_finds_the_readers_later(fleet):
    async with fleet.running("device", is_leaf=True) as device:
        await fleet.cut(device, fleet.hub)
    async with fleet.hub.subscribe("a") as messages:
        async with fleet.running("device") as device:
            await device.publish_reliably("a", b"0", ttl_s=WEEK_S)
        async with fleet.running("device") as device:
            wanted, unwanted = [await device.publish_reliably(topic, b"1", ttl_s=WEEK_S) for topic in "ab"]
            fleet.network.heal()
            assert await read(messages, 120) == numbers(2)
            await wanted.wait()
            with pytest.raises(DeliveryFailedError, match="no member subscribes"):
                await unwanted.wait()


@in_a_fleet
async def test_at_the_bound_an_absent_subscriber_gives_way_and_a_named_reader_refuses(fleet):
    async with AsyncExitStack() as stack:
        device = await stack.enter_async_context(fleet.running("device", delivery_disk_bytes_max=8 << 20))
        await fleet.leave_subscribed("away", "a")
        body = bytes(500_000)
        await device.publish_reliably("a", b"the dial for this one fails")
        await trio.sleep(30)
        receipts = [(await device.publish_reliably("a", body, ttl_s=WEEK_S)).receipts[0] for _ in range(20)]
        await trio.sleep(1)
        assert receipts[0].state is DeliveryState.FAILED and not any(each.has_ended for each in receipts[-12:])
        with pytest.raises(DeliveryQueueFullError, match="delivery_disk_bytes_max"):
            for _ in range(20):
                await device.send(fleet.identities["away"].peer_id, "n", body, reliable=True, wait=False)
        messages = await stack.enter_async_context(fleet.hub.subscribe("b"))
        await trio.sleep(5)
        await device.publish_reliably("b", body)
        assert await read(messages, 5) == [body]


@in_a_fleet
async def test_a_validator_may_publish_reliably(fleet):
    async def audit(_message):
        await fleet.hub.publish_reliably("a.audit", b"checked")
        return True

    async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
        await trio.sleep(5)
        (await fleet.hub.join("a.orders")).add_validator(audit)
        await fleet.hub.publish_reliably("a.orders", b"order")
        assert await read(messages) == [b"checked", b"order"]


@in_a_fleet
async def test_the_slower_of_two_subscriptions_misses_nothing_and_delays_nobody(fleet):
    sent = [each * 1_000 for each in numbers(100)]
    async with fleet.running("reader") as reader, reader.subscribe("a") as fast:
        async with reader.subscribe("a", buffer_bytes=20_000) as slow, reader.subscribe("a", buffer_bytes=20_000):
            await trio.sleep(5)
            for body in sent:
                await fleet.hub.publish_reliably("a", body)
            assert await read(fast, 1) == sent
            assert await read(slow) == sent
        await trio.sleep(5)
        assert not reader.delivery().outbox() + reader.delivery().lost()
        assert await read(fast) == []


@in_a_fleet
async def test_failed_messages_beyond_their_list_stay_among_the_losses(fleet):
    async with fleet.running("device", delivery_lost_items_max=2) as device:
        for body in numbers(5):
            await device.publish_reliably("a", body, [Identity.generate().peer_id], ttl_s=301)
        await trio.sleep(310)
        assert [each.count for each in device.losses.unacknowledged] == [3]
        assert device.losses.latest is None  # the node stays ready


@in_a_fleet
async def test_a_loss_on_a_full_disk_outlives_a_restart_unless_it_is_acknowledged(fleet):
    for is_acknowledged, expected in ((True, []), (False, [5])):
        with no_room_for_losses():
            async with fleet.running("device", delivery_lost_items_max=2) as device:
                for body in numbers(5):
                    await device.publish_reliably("a", body, [Identity.generate().peer_id], ttl_s=301)
                await trio.sleep(310)
                if is_acknowledged:
                    assert [each.count for each in device.losses.acknowledge()] == [3]
                    await trio.sleep(70)
        async with fleet.running("device") as device:
            await trio.sleep(10)
            assert [each.count for each in device.losses.unacknowledged] == expected
