"""A topic's readers are found again only when they change."""

from unittest.mock import Mock, patch

import pytest
import trio

from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.audience_cache import AudienceCache
from dep2p.node.delivery.accepting.audience_finder import AudienceFinder, FoundAudience
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.types import TopicDraft
from dep2p.topic_types import Acknowledgement
from tests.node.delivery.lane_choice.client_lanes_setup import publish as publish_for_client
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read
from tests.simulation.audiences import compared_audiences

TOPICS = [f"a.{each}" for each in range(20)]


def counted(name):
    return patch.object(AudienceFinder, name, autospec=True, side_effect=getattr(AudienceFinder, name))


async def publish_round(node, body):
    for topic in TOPICS:
        await node.publish_reliably(topic, body)
    await trio.sleep(2)


async def capture(node):
    await node.queues.of("fleet").create("history", {"capture": "a.>"})
    await trio.sleep(5)


@in_a_fleet
async def test_quiet_topics_keep_their_readers_while_one_of_them_sleeps(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway:
        await fleet.leave_subscribed("laptop", "a.>")
        with counted("of_program") as of_program, counted("of_client") as of_client:
            for body in numbers(4):
                await publish_round(gateway, body)
                await publish_for_client(gateway, "sensor", "a.0", body)
        assert (of_program.call_count, of_client.call_count) == (len(TOPICS), 1)


@in_a_fleet
async def test_a_reader_that_joins_a_steady_gateway_gets_every_later_reading(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway", is_leaf=True) as gateway, fleet.running("other", is_leaf=True) as other:
        for node in (other, fleet.hub, gateway):
            for _ in range(2):
                await publish_round(gateway, b"steady")
                await publish_for_client(gateway, "sensor", "a.0", b"steady")
            await trio.sleep(2)
            async with node.subscribe("a.*") as messages:
                await publish_for_client(gateway, "sensor", "a.0", b"new")
                await publish_round(gateway, b"new")
                assert await read(messages, 2) == [b"new"] * (1 + len(TOPICS))


@in_a_fleet
async def test_a_reader_that_becomes_unreachable_without_an_event_is_noticed(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway:
        await publish_round(gateway, b"")
        assert (await gateway.publish_reliably("a.0", b"")).result.sent_to == (fleet.hub.peer_id,)
        with (
            patch.object(KnownReaders, "is_up", lambda known, member: member == known.own),
            counted("of_program") as of,
        ):
            await trio.sleep(1)
            await gateway.publish_reliably("a.0", b"")
        assert of.call_count == 1


@in_a_fleet
async def test_an_absent_subscriber_stops_getting_its_own_copy_when_its_time_is_up(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway", pubsub_absent_subscriber_s=100) as gateway:
        await fleet.leave_subscribed("laptop", "a.>")
        assert len((await gateway.publish_reliably("a.0", b"")).receipts) == 2
        await trio.sleep(100)
        assert len((await gateway.publish_reliably("a.0", b"")).receipts) == 1


@in_a_fleet
async def test_a_node_that_is_cut_off_appends_a_batch_as_one_entry_and_backfills_each_topic(fleet):
    await capture(fleet.hub)
    async with fleet.running("laptop") as laptop, fleet.running("reader") as reader:
        await fleet.cut(laptop, fleet.hub, reader)
        for each in list(laptop.host.connections()):
            await laptop.host.disconnect(each.peer)
        await trio.sleep(5)
        async with reader.subscribe("a.7") as messages:
            drafts = [TopicDraft(topic, body, NO_HEADERS) for body in numbers(3) for topic in TOPICS]
            (appended,) = laptop.delivery().topics.append_ready(drafts, Acknowledgement(None, "all", WEEK_S), None)
            assert appended.entry.items == len(drafts) and appended.entry.audience.is_provisional
            await appended.entry.stored()
            fleet.network.heal()
            assert await read(messages, 300) == numbers(3)
        for each in appended.published:
            await each.wait()
        assert (await fleet.hub.queues.of("fleet").info("history")).kept == len(drafts)


@in_a_fleet
async def test_a_leaf_that_is_cut_off_batches_messages_for_readers_that_it_has_never_learnt(fleet):
    await capture(fleet.hub)
    async with fleet.running("laptop", is_leaf=True) as laptop:
        await fleet.cut(laptop, fleet.hub)
        await publish_round(laptop, b"first")
        drafts = [TopicDraft(topic, b"second", NO_HEADERS) for topic in TOPICS]
        (appended,) = laptop.delivery().topics.append_ready(drafts, Acknowledgement(None, "all", None), None)
        await appended.entry.stored()
        fleet.network.heal()
        for each in appended.published:
            await each.wait()
        assert (await fleet.hub.queues.of("fleet").info("history")).kept == 2 * len(TOPICS)


@in_a_fleet
async def test_the_simulation_notices_a_stale_audience(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway, fleet.running("reader") as reader:
        with compared_audiences(history := Mock()), patch.object(gateway.delivery().topics._audiences, "_state", int):
            await publish_round(gateway, b"")
            await publish_round(gateway, b"")
            assert not history.note.called
            async with reader.subscribe("a.3"):
                await gateway.publish_reliably("a.3", b"")
        assert "a stale audience of a.3: {'readers'" in history.note.call_args.kwargs["detail"]


def found_for(*readers):
    return FoundAudience(Mock(readers=readers), 0, dict.fromkeys(readers))


async def test_topics_with_one_audience_share_a_check_that_is_not_repeated_at_once(autojump_clock):
    cache, found = AudienceCache(finder := Mock(), int), found_for("ann")
    cache.review()
    assert all(cache.put(topic, found) is found.audience for topic in TOPICS)
    await trio.sleep(1)
    cache.review()
    assert all(cache.get(topic) is found.audience for topic in TOPICS)
    assert finder.still_holds.call_count == 1


@pytest.mark.parametrize(("topics", "readers"), [(100, 1), (1, 100)])
async def test_many_topics_or_readers_empty_the_cache(autojump_clock, monkeypatch, topics, readers):
    monkeypatch.setattr("dep2p.node.delivery.accepting.audience_cache._SIZE_MAX", 100)
    cache, found = AudienceCache(Mock(), int), found_for(*range(readers))
    cache.review()
    for topic in range(topics):
        cache.put(topic, found)
    assert cache.get(0) is found.audience
    cache.review()
    assert cache.get(0) is None


@in_a_fleet
async def test_an_audience_in_transition_is_soon_found_again(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway:
        await gateway.publish_reliably("a.0", b"")
        await trio.sleep(5)
        with patch.object(AudienceFinder, "_is_steady", return_value=False), counted("of_program") as of_program:
            for _ in range(3):
                await gateway.publish_reliably("a.1", b"")
                await trio.sleep(1)
        assert of_program.call_count == 3


def append_batch(node, *bodies):
    drafts = [TopicDraft("a.0", each, NO_HEADERS) for each in bodies]
    return node.delivery().topics.append_ready(drafts, Acknowledgement(None, "all", None), None)


@in_a_fleet
async def test_a_batch_reaches_a_reader_that_has_joined_since_the_last_one(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway, fleet.running("reader") as reader:
        await gateway.publish_reliably("a.0", b"before")
        await trio.sleep(5)
        async with reader.subscribe("a.0") as messages:
            await trio.sleep(2)
            assert append_batch(gateway, *numbers(2))
            assert await read(messages, 5) == numbers(2)


@in_a_fleet
async def test_a_publish_that_waits_for_room_reaches_a_reader_that_joins_meanwhile(fleet):
    async with fleet.running("gateway", delivery_queue_items_max=1) as gateway, fleet.running("reader") as reader:
        async with fleet.hub.subscribe("a.0") as slow, trio.open_nursery() as nursery:
            await gateway.publish_reliably("a.0", b"first")
            nursery.start_soon(gateway.publish_reliably, "a.0", b"waiting")
            await trio.sleep(2)
            async with reader.subscribe("a.0") as messages:
                await trio.sleep(2)
                assert await read(slow, 5) == [b"first", b"waiting"]
                assert await read(messages, 5) == [b"waiting"]


@in_a_fleet
async def test_a_batch_is_left_to_single_publishes_while_a_hub_is_asked_for_its_readers(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway", is_leaf=True) as gateway:
        assert not append_batch(gateway, b"")
        await trio.sleep(1)
        assert append_batch(gateway, b"")


@in_a_fleet
async def test_no_receipt_waits_for_a_viewer(fleet):
    await capture(fleet.hub)
    async with fleet.running("gateway") as gateway, fleet.running("screen") as screen:
        async with screen.pubsub().readers.viewing("a.>"):
            await trio.sleep(5)
            assert not append_batch(gateway, b"")
            published = await gateway.publish_reliably("a.0", b"")
            assert [each.peer for each in published.receipts] == [fleet.hub.peer_id]


@pytest.mark.parametrize("needs", [{}, {"readers": ["ann"]}, {"groups": {b"crew": ["bob"]}}, {"is_provisional": True}])
def test_an_audience_is_empty_only_if_nobody_may_need_the_message(needs):
    assert Audience(**{"readers": [], "capturing": [], "patterns": [], "present": []} | needs).is_empty == (not needs)
