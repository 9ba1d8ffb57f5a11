"""When channels and their messages end, compared with nsqd."""

import pytest
import trio.testing

from dep2p.errors import StoreError
from dep2p.storage.memory import MemoryStore
from tests.daemon.nsq.http_setup import bodies, serving
from tests.daemon.nsq.world import nsq_world

OK = (200, "")
TOPIC = "t#ephemeral"


async def with_backlog(http, *channels):
    assert await http.post("/topic/create?topic=t") == OK
    for channel in channels:
        assert await http.post(f"/channel/create?topic=t&channel={channel}") == OK
    await http.post("/mpub?topic=t", b"one\ntwo")


async def received(world, topic="t", channel="c"):
    client, found = await world.client(), []
    await client.subscribe(topic, channel, ready=10)
    with trio.move_on_after(20):
        while True:
            found.append((await client.message()).body)
    return found


async def leave(*clients):
    for client in clients:
        await client.stream.aclose()
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize("restarts", [False, True])
async def test_deleting_the_last_channel_drops_what_waits_is_in_flight_or_deferred(autojump_clock, restarts):
    store = MemoryStore()
    async with serving(store=store) as http:
        await with_backlog(http, "c")
        await http.post("/pub?topic=t&defer=5000", b"deferred")
        worker = await http.world.client()
        await worker.subscribe()
        await worker.message()
        assert await http.post("/channel/delete?topic=t&channel=c") == OK
        await http.post("/pub?topic=t", b"later")
        if not restarts:
            assert await received(http.world) == [b"later"]
            return
    async with nsq_world(store=store) as world:
        assert await received(world) == [b"later"]


async def test_a_deletion_that_fails_keeps_the_channel_and_its_backlog(autojump_clock, monkeypatch):
    store = MemoryStore()
    commit = store.commit

    def refusing_deletions(batch, *arguments, **options):
        if batch.channels_removed:
            raise StoreError("the disk is full")
        return commit(batch, *arguments, **options)

    async with serving(store=store) as http:
        await with_backlog(http, "c")
        with monkeypatch.context() as patch:
            patch.setattr(store, "commit", refusing_deletions)
            assert await http.post("/channel/delete?topic=t&channel=c") != OK
        assert await received(http.world) == [b"one", b"two"]


async def test_deleting_one_of_two_channels_leaves_the_other_its_backlog(autojump_clock):
    async with serving() as http:
        await with_backlog(http, "c", "other")
        assert await http.post("/channel/delete?topic=t&channel=other") == OK
        assert await received(http.world) == [b"one", b"two"]


async def test_the_only_channel_of_a_paused_topic_can_be_replaced(autojump_clock):
    async with serving() as http:
        await with_backlog(http, "old")
        for path in ("topic/pause?", "channel/delete?channel=old&", "channel/create?channel=c&", "topic/unpause?"):
            assert await http.post(f"/{path}topic=t") == OK
        assert await received(http.world) == [b"one", b"two"]


async def test_deleting_the_last_channel_leaves_the_history_of_a_queue_with_retention(autojump_clock):
    async with serving(retention_s=3_600.0) as http:
        await with_backlog(http, "c")
        assert await http.post("/channel/delete?topic=t&channel=c") == OK
        assert await bodies(http.world) == [b"one", b"two"]


async def test_a_native_deletion_keeps_the_backlog_for_the_next_channel(autojump_clock):
    async with serving() as http:
        await with_backlog(http, "c")
        await http.world.engine.delete_channel("", "t", "c")
        assert await received(http.world) == [b"one", b"two"]


async def test_an_ephemeral_topic_keeps_the_backlog_of_a_named_channel_while_its_worker_restarts(autojump_clock):
    async with nsq_world() as world:
        worker = await world.client()
        await worker.subscribe(TOPIC, "c", ready=0)
        assert await (await world.client()).ask(f"PUB {TOPIC}", b"job") == "OK"
        await leave(worker)
        assert await received(world, TOPIC) == [b"job"]


async def test_an_ephemeral_topic_goes_with_its_last_ephemeral_channel(autojump_clock):
    async with nsq_world() as world:
        asker = await world.client()
        await asker.subscribe(TOPIC, "asker#ephemeral")
        await leave(asker)
        assert world.engine.queue_names("") == []


async def test_at_the_limit_the_oldest_deserted_reply_topic_makes_room(autojump_clock):
    async with nsq_world() as world:
        world.server.quotas.topics_max, producer = 4, await world.client()
        await (await world.client()).subscribe("busy#ephemeral", "c")
        assert await producer.ask("PUB lasting", b"job") == "OK"
        for topic in (f"reply{number}#ephemeral" for number in range(5)):
            asker = await world.client()
            await asker.subscribe(topic, "asker", ready=0)
            assert await producer.ask(f"PUB {topic}", b"unread") == "OK"
            await leave(asker)
        assert world.engine.queue_names("") == ["busy#ephemeral", "lasting", "reply3#ephemeral", "reply4#ephemeral"]
        assert world.server.counts["messages_evicted"] == 3


async def test_an_ephemeral_queue_goes_with_its_last_native_consumer(autojump_clock):
    async with nsq_world() as world:
        await world.engine.create_queue("", TOPIC)
        for consumer in [await world.engine.subscribe("", TOPIC, channel) for channel in "ab"]:
            await consumer.aclose()
        assert world.engine.queue_names("") == []
