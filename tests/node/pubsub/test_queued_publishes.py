"""``on_no_peers="queue"`` waits for a member that reads the topic, and not for one that is merely in it."""

import pytest
import trio

from dep2p import GossipParams
from dep2p.node.delivery.readers import own_table
from dep2p.protocols.delivery.readers.own_rows import OwnRows
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow
from tests.node.pubsub.members import LooseMembers, bodies_of

each_role = pytest.mark.parametrize("is_leaf", [False, True], ids=["full member", "leaf"])


async def two_more():
    yield b"2"
    yield b"3"


@each_role
@pytest.mark.parametrize("scene", ["viewer", "late viewer", "viewer met later", "ended subscriber", "handle"])
async def test_queued_publishes_reach_the_first_reader_in_order(autojump_clock, is_leaf, scene):
    async with LooseMembers() as members:
        hub, author, reader = await members.open(), await members.open(leaf=is_leaf), await members.open("client")
        await members.connect(reader, hub)
        if scene != "viewer met later":
            await members.connect(author, hub)
        await trio.sleep(10)
        if scene.startswith("viewer"):
            await members.enter_async_context(hub.pubsub().readers.viewing("jobs.>"))
        elif scene == "handle":
            await members.enter_async_context(await hub.join("jobs.a"))
        elif scene == "ended subscriber":
            async with reader.subscribe("jobs.a"):
                pass
        await trio.sleep(2)
        assert (await author.publish("jobs.a", b"1", on_no_peers="queue")).queued
        await author.publish_from("jobs.a", two_more(), on_no_peers="queue")
        if scene == "late viewer":
            await members.enter_async_context(hub.pubsub().readers.viewing("jobs.>"))
        elif scene == "viewer met later":
            await members.connect(author, hub)
        await trio.sleep(10)
        async with reader.subscribe("jobs.a") as messages:
            await author.publish("jobs.a", b"4", on_no_peers="queue")
            assert await bodies_of(messages) == [b"1", b"2", b"3", b"4"]


@each_role
async def test_the_first_publish_to_a_real_reader_is_not_queued(autojump_clock, is_leaf):
    async with LooseMembers() as members:
        reader = await members.open()
        async with reader.subscribe("jobs"):
            author = await members.open(leaf=is_leaf, bootstrap=reader.listen_addrs())
            assert (await author.publish("jobs", b"", on_no_peers="queue")).sent_to == (reader.peer_id,)


async def test_a_full_queue_beside_a_viewer_counts_and_logs_its_drops_and_raises_nothing(autojump_clock, caplog):
    async with LooseMembers() as members:
        author, viewer = await members.pair(pubsub_params=GossipParams(pending_publish_items_max=2))
        await members.enter_async_context(viewer.pubsub().readers.viewing("jobs"))
        await members.connect(author, viewer)
        results = [await author.publish("jobs", b"", on_no_peers="queue") for _ in range(5)]
        assert [each.queued for each in results] == [True, True, False, False, False]
        assert author.pubsub().counters()["router_drop_publish_without_peers"] == 3
        assert caplog.text.count("publishes to 'jobs' are dropped") == 1


@pytest.mark.parametrize("leaf", [None, "publisher", "subscriber"])
@pytest.mark.parametrize("on_no_peers", ["error", "queue"], ids=["plain", "at a full queue"])
async def test_no_publish_overtakes_those_that_wait_for_a_new_readers_table(autojump_clock, leaf, on_no_peers, caplog):
    async with LooseMembers() as members:
        author, reader = await members.pair(leaf=leaf, pubsub_params=GossipParams(pending_publish_items_max=1))
        topic = await members.enter_async_context(await author.join("jobs"))
        await topic.publish(b"1", on_no_peers="queue")
        async with reader.subscribe("jobs") as messages, trio.open_nursery() as nursery:
            nursery.start_soon(members.connect, reader, author)
            while not topic.peers():  # noqa: ASYNC110
                await trio.sleep(0.01)
            await topic.publish(b"2", on_no_peers=on_no_peers)
            assert await bodies_of(messages) == [b"1", b"2"]
        assert "are dropped" not in caplog.text


async def test_a_plain_publish_to_a_viewer_leaves_the_queued_ones_waiting(autojump_clock):
    async with LooseMembers() as members:
        author, reader = await members.pair()
        await members.enter_async_context(reader.pubsub().readers.viewing("jobs"))
        await members.connect(author, reader)
        await author.publish("jobs", b"queued", on_no_peers="queue")
        await author.publish("jobs", b"plain")
        await trio.sleep(10)
        async with reader.subscribe("jobs") as messages:
            assert await bodies_of(messages) == [b"queued"]


async def test_publishes_that_wait_beside_a_viewer_make_room_for_another_topic(autojump_clock, caplog):
    async with LooseMembers() as members:
        author, reader = await members.pair(pubsub_params=GossipParams(pending_publish_items_max=2))
        await members.enter_async_context(reader.pubsub().readers.viewing("viewed"))
        await members.connect(author, reader)
        for topic in ("viewed", "viewed", "jobs"):
            assert (await author.publish(topic, b"1", on_no_peers="queue")).queued
        assert author.pubsub().counters()["router_drop_publish_without_peers"] == 2
        assert "publishes to 'viewed' are dropped" in caplog.text
        async with reader.subscribe("jobs") as messages:
            assert await bodies_of(messages) == [b"1"]


@each_role
@pytest.mark.parametrize("group", [None, "workers"])
async def test_a_reader_that_is_only_expected_back_after_a_restart_does_not_count_beside_a_viewer(
    autojump_clock, monkeypatch, is_leaf, group
):
    before = ReaderRow("jobs") if group is None else ReaderRow("jobs", ReaderKind.WORKER, group=group)
    async with LooseMembers() as members:
        author = await members.open(leaf=is_leaf)
        with monkeypatch.context() as restarted:
            restarted.setattr(own_table, "OwnRows", lambda _stored, *rest, **times: OwnRows([before], *rest, **times))
            reader = await members.open()
        await members.enter_async_context(reader.pubsub().readers.viewing("jobs"))
        await members.connect(author, reader)
        assert (await author.publish("jobs", b"1", on_no_peers="queue")).queued
        await trio.sleep(5)
        async with reader.subscribe("jobs", group=group) as messages:
            assert await bodies_of(messages) == [b"1"]


@each_role
@pytest.mark.parametrize(("before", "viewed"), [("jobs.a", "jobs.a"), ("jobs.a", "jobs.>"), ("jobs.>", "jobs.a")])
@pytest.mark.parametrize("is_viewer_first", [False, True], ids=["publish first", "viewer first"])
async def test_a_viewer_that_overlaps_a_reader_that_is_expected_back_swallows_no_queued_publish(
    autojump_clock, monkeypatch, is_leaf, before, viewed, is_viewer_first
):
    async with LooseMembers() as members:
        author, stored = await members.open(leaf=is_leaf), [ReaderRow(before)]
        with monkeypatch.context() as restarted:
            restarted.setattr(own_table, "OwnRows", lambda _stored, *rest, **times: OwnRows(stored, *rest, **times))
            reader = await members.open()
        await members.connect(author, reader)
        if is_viewer_first:
            await members.enter_async_context(reader.pubsub().readers.viewing(viewed))
        await trio.sleep(2)
        assert (await author.publish("jobs.a", b"1", on_no_peers="queue")).queued
        await trio.sleep(2)
        if not is_viewer_first:
            await members.enter_async_context(reader.pubsub().readers.viewing(viewed))
        await trio.sleep(5)
        async with reader.subscribe(before) as messages:
            assert await bodies_of(messages) == [b"1"]
