"""A leaf gives each message once to its hub, which keeps it for readers that are never up at the same time."""

import random
import shutil
from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import Lagged, MemberTerms, RightSet
from dep2p.errors import DeliveryFailedError, NoPeersSubscribedError
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read
from tests.node.realm.rights.certificates import certify


async def wake_and_publish(fleet, *bodies, ttl_s=WEEK_S):
    async with fleet.running("device", is_leaf=True) as device:
        for body in bodies:
            await device.publish_reliably("a", body, ttl_s=ttl_s)


async def wake_and_read(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
        return await read(messages, 10)


async def left_at_device(fleet):
    async with fleet.running("device") as device:
        return device.delivery().outbox() + device.delivery().lost()


@pytest.mark.long
@in_a_fleet
async def test_a_sleeping_leaf_reaches_a_reader_that_it_never_meets(fleet):
    sent = numbers(1_500)
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    for part in (sent[:1], sent[1:-1], sent[-1:]):
        await wake_and_publish(fleet, *part)
    assert await wake_and_read(fleet) == sent
    assert not await left_at_device(fleet)
    assert not fleet.hub.delivery().outbox()
    assert await wake_and_read(fleet) == []


@in_a_fleet
async def test_a_body_crosses_the_uplink_once_and_the_leaf_dials_nobody(fleet):
    bodies, found = [random.Random(each).randbytes(100_000) for each in range(3)], []

    async def collect(messages):
        found.append(await read(messages, 30))

    async with AsyncExitStack() as stack:
        others = [await stack.enter_async_context(fleet.running(name, is_leaf=True)) for name in "xyz"]
        subscribed = [await stack.enter_async_context(each.subscribe("a")) for each in (fleet.hub, *others)]
        async with fleet.running("device", is_leaf=True) as device, trio.open_nursery() as nursery:
            for each in subscribed:
                nursery.start_soon(collect, each)
            for body in bodies:
                published = await device.publish_reliably("a", body)
                await published.wait()
                assert len(published.receipts) == 4
            assert [each.peer for each in device.delivery().host.connections()] == [fleet.hub.peer_id]
            assert not device.delivery().counters().get("links_opened")
    assert found == [bodies] * 4
    assert fleet.hub.delivery().counters()["parcels_stored"] == len(bodies)


@in_a_fleet
async def test_a_leaf_uploads_again_what_its_hub_has_lost(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"0")
    await wake_and_publish(fleet, b"1")
    assert fleet.hub.delivery().drop(fleet.hub.delivery().outbox()[0].id) == 1
    await wake_and_publish(fleet, b"2")
    assert await wake_and_read(fleet) == numbers(3)
    assert not fleet.hub.delivery().lost()


@in_a_fleet
async def test_a_message_that_came_through_the_hub_is_not_repeated_by_the_leaf(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"0")
    assert await wake_and_read(fleet) == [b"0"]
    notes = fleet.hub.delivery().context.notes
    for key in [key for key in notes if key.startswith("cursor ")]:
        notes[key] = notes[key][:-1] + b"\xa1x"  # a forged rejection
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages, fleet.running("device") as device:
        assert device.delivery().counters()["cursors_malformed"]
        assert len(device.delivery().outbox()) == 1
        assert await read(messages) == []
        assert not device.delivery().outbox() + device.delivery().lost()


@in_a_fleet
async def test_only_what_has_really_expired_counts_as_lost(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"in time", ttl_s=100)
    assert await wake_and_read(fleet) == [b"in time"]
    await trio.sleep(200)
    assert not await left_at_device(fleet)
    await wake_and_publish(fleet, b"too late", ttl_s=100)
    await trio.sleep(200)
    await wake_and_publish(fleet, b"next")
    assert await wake_and_read(fleet) == [Lagged(1), b"next"]
    assert [each.size_bytes for each in await left_at_device(fleet)] == [len(b"too late")]


@in_a_fleet
async def test_a_leaf_from_a_snapshot_reuses_numbers_and_loses_nothing(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"0")
    shutil.copytree(fleet.folder / "device", fleet.folder / "snapshot")
    await wake_and_publish(fleet, b"1", b"2")
    shutil.rmtree(fleet.folder / "device")
    (fleet.folder / "snapshot").rename(fleet.folder / "device")
    await wake_and_publish(fleet, b"3", b"4", b"5")
    assert await wake_and_read(fleet) == numbers(6)


@in_a_fleet
async def test_a_rejection_comes_back_through_the_hub(fleet):
    async def refuse(_message):
        return False

    async with (
        fleet.running("reader", is_leaf=True) as reader,
        reader.subscribe("a"),
        fleet.running("d", is_leaf=True) as device,
    ):
        (await reader.pubsub().join("a")).add_validator(refuse)
        with pytest.raises(DeliveryFailedError, match="validator"):
            await (await device.publish_reliably("a", b"")).wait()
        assert not device.delivery().counters().get("links_opened")


@in_a_fleet
async def test_a_leaf_that_loses_its_hub_serves_a_neighbour_itself(fleet):
    async with fleet.running("reader", is_leaf=True) as reader, reader.subscribe("a") as messages:
        async with fleet.running("device", is_leaf=True) as device:
            await device.publish_reliably("a", b"0")
            assert await read(messages, 5) == [b"0"]
            await fleet.cut(fleet.hub, device, reader)
            await device.connect(reader.listen_addrs()[0])
            await device.publish_reliably("a", b"1")
            assert await read(messages, 60) == [b"1"]


async def limit(fleet, name, *rights):
    await fleet.hub.governance().admit(fleet.identities[name].peer_id, MemberTerms(rights=RightSet.parse(rights)))


@in_a_fleet
async def test_a_hub_keeps_back_what_a_reader_may_no_longer_read(fleet):
    await fleet.leave_subscribed("reader", ">", is_leaf=True)
    async with fleet.running("device", is_leaf=True) as device:
        for topic in ("a", "secret", "a"):
            await device.publish_reliably(topic, topic.encode(), ttl_s=WEEK_S)
    await limit(fleet, "reader", "subscribe:a")
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages, fleet.running("device") as device:
        assert await read(messages) == [b"a", b"a"]
        assert [each.topic for each in device.delivery().lost()] == ["secret"]
        assert not fleet.hub.delivery().outbox()


@in_a_fleet
async def test_a_reader_rejects_what_its_author_may_no_longer_publish(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"0")
    await limit(fleet, "device", "publish:b")
    assert await wake_and_read(fleet) == []
    assert [each.state for each in await left_at_device(fleet)] == ["failed"]


@in_a_fleet
async def test_a_hub_gets_no_topic_that_it_may_not_read(fleet):
    await fleet.leave_subscribed("reader", ">", is_leaf=True)
    async with fleet.running("second") as second, fleet.running("device", is_leaf=True) as device:
        await limit(fleet, "second", "subscribe:open")
        await fleet.cut(device, fleet.hub)
        await device.publish("makes.it.notice", b"", on_no_peers="ok")
        await trio.sleep(120)
        for topic in ("open", "secret"):
            await device.publish_reliably(topic, b"", [fleet.identities["reader"].peer_id])
            await trio.sleep(20)
        assert [each.topic for each in second.delivery().outbox()] == ["open"]


@in_a_fleet
async def test_a_leaf_hears_of_a_reader_that_has_been_away_for_hours(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await trio.sleep(3_700)
    async with fleet.running("device", is_leaf=True) as device:
        with pytest.raises(NoPeersSubscribedError):
            await device.publish_reliably("a", b"brief", ttl_s=60)
        await device.publish_reliably("a", b"0")
        await device.publish_reliably("a", b"1", ttl_s=WEEK_S)
    assert await wake_and_read(fleet) == [b"0", b"1"]


@in_a_fleet
async def test_a_stuck_subscription_holds_back_no_other_leafs_alarm(fleet):
    photos = [bytes([each]) * 900_000 for each in range(25)]
    async with fleet.running("reader") as reader, reader.subscribe("a") as stuck, reader.subscribe("alarm") as alarms:
        async with fleet.running("camera", is_leaf=True) as camera:
            for each in photos:
                await camera.publish_reliably("a", each, ttl_s=WEEK_S)
                await trio.sleep(2)
            async with fleet.running("detector", is_leaf=True) as detector:
                await detector.publish_reliably("alarm", b"fire")
            assert await read(alarms, 30) == [b"fire"]
            assert [each[0] for each in await read(stuck)] == list(range(25))


@in_a_fleet
async def test_a_waking_leaf_asks_its_hub_before_it_reports_an_expiry(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, *numbers(5), ttl_s=100)
    assert await wake_and_read(fleet) == numbers(5)
    await trio.sleep(200)
    async with fleet.running("device", delivery_lost_items_max=2) as device:
        await device.publish_reliably("a", b"next")
        assert not device.delivery().counters().get("messages_expired")
    assert await wake_and_read(fleet) == [b"next"]


@in_a_fleet
async def test_a_hub_flushes_its_outbox_while_it_holds_parcels(fleet):
    await fleet.leave_subscribed("reader", "a", is_leaf=True)
    await wake_and_publish(fleet, b"0")
    assert fleet.hub.delivery().outbox()
    assert await fleet.hub.outbox.flush() == 0


@in_a_fleet
async def test_the_outbox_says_why_a_leaf_keeps_a_message_for_itself(fleet):
    async with fleet.running("device", is_leaf=True) as device:
        await fleet.cut(device, fleet.hub)
        await device.publish_reliably("a", b"")
        (item,) = device.delivery().outbox()
        assert item.peer == device.peer_id
        assert "until a hub says who else subscribes" in item.last_error


@in_a_fleet
async def test_a_reader_waits_for_the_certificate_of_an_unknown_author_and_not_of_a_removed_one(fleet):
    async with fleet.running("reader", is_leaf=True) as reader, reader.subscribe("a") as messages:
        async with fleet.running("device", is_leaf=True) as device:
            certify(device, "unknown", at=[reader])
            await device.publish_reliably("a", b"", ttl_s=WEEK_S)
        assert await read(messages, 20) == [] and fleet.hub.delivery().outbox()
        certify(device, "removed", at=[reader])
        await trio.sleep(20)
        assert not fleet.hub.delivery().outbox()
        assert b"" not in await read(messages, 1)


@in_a_fleet
async def test_a_job_that_a_leaf_has_moved_is_recalled_from_its_hub(fleet):
    async with fleet.running("device", is_leaf=True) as device:
        async with fleet.running("first", is_leaf=True) as first, first.subscribe("a", group="g"):
            await trio.sleep(5)
            first.host.kill()
            await device.publish_reliably("a", b"0", ttl_s=WEEK_S)
            await trio.sleep(1)
            assert [each.peer for each in fleet.hub.delivery().outbox()] == [first.peer_id]
        async with fleet.hub.subscribe("a", group="g") as jobs:
            assert await read(jobs, 90) == [b"0"]
    async with fleet.running("first") as first, first.subscribe("a", group="g") as jobs:
        assert await read(jobs, 30) == []


@in_a_fleet
async def test_a_recall_of_jobs_spares_the_other_messages_of_a_connected_reader(fleet):
    async with fleet.running("device", is_leaf=True) as device, fleet.running("first", is_leaf=True) as first:
        async with first.subscribe("b") as messages:
            async with first.subscribe("a", group="g"):
                await trio.sleep(5)
                for body in numbers(5):
                    await device.publish_reliably("a", body, ttl_s=WEEK_S)
                    await device.publish_reliably("b", body, ttl_s=WEEK_S)
                await trio.sleep(1)
            async with fleet.hub.subscribe("a", group="g") as jobs:
                assert await read(jobs, 60) == numbers(5)
            await device.publish_reliably("b", b"5", ttl_s=WEEK_S)
            assert await read(messages) == numbers(6)
        async with first.subscribe("a", group="g") as jobs:
            assert await read(jobs) == []
        assert not device.delivery().outbox() + device.delivery().lost() + fleet.hub.delivery().outbox()
