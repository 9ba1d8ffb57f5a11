"""A full member leaves its messages for an absent reader with a member that is up."""

import random

import pytest
import trio

from dep2p import GossipParams, MemberTerms, RightSet
from tests.node.delivery.forwarding.holders_setup import visit_and_publish, visit_and_read
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, publish_as_batch, read


@in_a_fleet
async def test_members_that_never_meet_get_messages_and_receipts(fleet):
    await fleet.leave_subscribed("reader", "a")
    await visit_and_publish(fleet, numbers(3))
    await visit_and_publish(fleet, numbers(6)[3:])
    assert await visit_and_read(fleet) == numbers(6)
    async with fleet.running("author") as author:
        await trio.sleep(30)
        assert not author.delivery().outbox() + author.delivery().lost()
        assert await visit_and_read(fleet) == []


@in_a_fleet
async def test_what_was_sent_to_a_reader_that_had_died_unnoticed_is_handed_on_too(fleet):
    async with fleet.running("author") as author:
        async with fleet.running("reader") as reader, reader.subscribe("a"):
            await trio.sleep(5)
            reader.host.kill()
            await author.publish_reliably("a", b"0", ttl_s=WEEK_S)
        await trio.sleep(60)
        await author.publish_reliably("a", b"1", ttl_s=WEEK_S)
        await trio.sleep(1)
        author.host.kill()
    assert await visit_and_read(fleet) == numbers(2)


@in_a_fleet
async def test_a_member_that_may_not_read_a_topic_holds_none_of_it(fleet):
    await fleet.leave_subscribed("reader", "a")
    async with fleet.running("other") as other:
        await fleet.hub.governance().admit(other.peer_id, MemberTerms(rights=RightSet.parse(["subscribe:b"])))
        async with fleet.running("author") as author:
            await fleet.cut(author, fleet.hub)
            await author.publish_reliably("a", b"secret", ttl_s=WEEK_S)
            await trio.sleep(60)
            assert author.delivery().outbox()
        assert not other.delivery().counters().get("parcels_stored")


@in_a_fleet
async def test_a_command_for_a_sleeping_leaf_outlasts_its_author_although_that_is_a_hub(fleet):
    await fleet.leave_subscribed("leaf", "a", is_leaf=True)
    async with fleet.running("author") as author:
        await trio.sleep(120)
        assert author.delivery().context.gate.topology.kind_of(author.peer_id) == "hub"
        await author.publish_reliably("a", b"0", ttl_s=WEEK_S)
        await trio.sleep(60)
        author.host.kill()
    async with fleet.running("leaf") as leaf, leaf.subscribe("a") as messages:
        assert await read(messages) == numbers(1)


@in_a_fleet
async def test_a_batch_beyond_the_window_is_handed_on_and_leaves_no_copy_behind(fleet):
    """https://github.com/nats-io/nats-server/issues/5450"""
    await fleet.leave_subscribed("reader", "a.>")
    async with fleet.running("author") as author:
        await publish_as_batch(author, numbers(1_300))
    async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
        assert await read(messages, 20) == numbers(1_300)
    async with fleet.running("author") as author:
        await trio.sleep(30)
        assert not author.delivery().outbox() + author.delivery().lost() + fleet.hub.delivery().outbox()


@in_a_fleet
async def test_the_largest_body_that_is_accepted_is_handed_on(fleet):
    """https://github.com/n0-computer/iroh-gossip/issues/131"""
    body = random.Random(1).randbytes(GossipParams().message_bytes_max)
    await fleet.leave_subscribed("reader", "a")
    await visit_and_publish(fleet, [body, b"next"])
    assert list(map(len, await visit_and_read(fleet))) == [len(body), 4]


@in_a_fleet
async def test_what_arrived_in_time_is_no_loss_for_an_author_that_returns_late(fleet):
    await fleet.leave_subscribed("reader", "a")
    async with fleet.running("author") as author:
        await author.publish_reliably("a", b"0", ttl_s=120)
    assert await visit_and_read(fleet) == [b"0"]
    await trio.sleep(200)
    async with fleet.running("author") as author:
        await trio.sleep(60)
        assert not author.delivery().outbox() + author.delivery().lost()


@in_a_fleet
async def test_another_member_takes_over_from_a_holder_that_dies(fleet):
    async with fleet.running("other") as other:
        await fleet.leave_subscribed("reader", "a")
        async with fleet.running("author") as author:
            await author.publish_reliably("a", b"0", ttl_s=WEEK_S)
            await trio.sleep(30)
            (holder,) = [each for each in (other, fleet.hub) if each.delivery().outbox()]
            holder.host.kill()
            await author.publish_reliably("a", b"1", ttl_s=WEEK_S)
            await trio.sleep(90)
            author.host.kill()
        survivor = other if holder is fleet.hub else fleet.hub
        assert survivor.delivery().outbox()
        async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
            assert await read(messages, 120) == numbers(2)


@in_a_fleet
async def test_an_author_that_stops_hands_on_what_a_frozen_reader_has_not_taken(fleet):
    async with fleet.running("reader") as reader, reader.subscribe("a") as messages:
        async with fleet.running("author") as author:
            await trio.sleep(10)
            for each in (author, fleet.hub):
                fleet.network.partition(reader.peer_id, each.peer_id)
            await author.publish_reliably("a", b"0", ttl_s=WEEK_S)
            assert author.host.connections(reader.peer_id)
        fleet.network.heal()
        assert await read(messages, 120) == numbers(1)


@pytest.mark.parametrize(("is_leaf", "is_connected"), [(False, True), (True, True), (False, False)])
def test_a_dropped_message_is_recalled_from_its_holder_and_the_others_stay(tmp_path, is_leaf, is_connected):
    async def story(fleet):
        await fleet.leave_subscribed("reader", "a")
        async with fleet.running("author", is_leaf=is_leaf) as author:
            published = [await author.publish_reliably("a", each, ttl_s=WEEK_S) for each in numbers(3)]
            await trio.sleep(30)
            if not is_connected:
                await fleet.cut(author, fleet.hub)
            dropped = author.delivery().begin_drop(published[1].receipts[0].id, None)
            assert (dropped.count, await dropped.may_arrive()) == (1, not is_connected)
        if not is_connected:
            fleet.network.heal()
            await visit_and_publish(fleet, [])
        assert await visit_and_read(fleet) == [b"0", b"2"]

    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize("is_leaf", [False, True])
def test_an_author_that_drops_all_and_stops_at_once_finishes_its_recall(tmp_path, is_leaf):
    async def story(fleet):
        await fleet.leave_subscribed("reader", "a")
        async with fleet.running("author", is_leaf=is_leaf) as author:
            await author.publish_reliably("a", b"0", ttl_s=WEEK_S)
            await trio.sleep(30)
            await author.publish_reliably("a", b"1", ttl_s=WEEK_S)
            await trio.sleep(0.001)  # the recall has to wait for this upload
            assert author.delivery().drop() == 2
        assert await visit_and_read(fleet) == []

    in_a_fleet(story)(tmp_path)
