"""A timeout around `subscribe` destroys no queued publish."""

import pytest
import trio

from tests.node.pubsub.members import OPENINGS
from tests.node.pubsub.web_app import web_app

FAR_S = 0.6
TOO_SHORT_S = 0.5


async def queue(web, *bodies, topic="result.a"):
    for body in bodies:
        await web.near.publish(topic, body, on_no_peers="queue")


@pytest.mark.parametrize("opening", OPENINGS)
@pytest.mark.parametrize("name", ["result.a", "result.*"])
async def test_the_next_try_gets_the_queued_publishes_once_and_in_order(autojump_clock, opening, name):
    async with web_app(FAR_S, opening) as web:
        await queue(web, b"1", b"2")
        tries = [await web.read(name, timeout_s) for timeout_s in (TOO_SHORT_S, TOO_SHORT_S, 3, 3)]
    assert tries == [[], [], [b"1", b"2"], []]


async def test_what_is_queued_during_the_wait_reaches_the_next_try(autojump_clock):
    async with web_app(FAR_S) as web:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(web.read, "result.a", TOO_SHORT_S)
            await trio.sleep(0.2)
            await queue(web, b"1", b"2")
        await trio.sleep(2)
        await queue(web, b"3")
        assert await web.read("result.a", 3) == [b"1", b"2", b"3"]


async def test_a_subscription_to_another_topic_leaves_it_alone(autojump_clock):
    async with web_app(FAR_S) as web:
        await queue(web, b"1")
        await web.read("result.*", TOO_SHORT_S)
        assert await web.read("result.b", 3) == []
        assert await web.read("result.a", 3) == [b"1"]


async def test_a_reliable_publish_during_the_wait_reaches_the_next_try(autojump_clock):
    async with web_app(FAR_S) as web:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(web.read, "result.a", TOO_SHORT_S)
            await trio.sleep(0.2)
            await web.near.publish_reliably("result.a", b"1")
        assert await web.read("result.a", 3) == [b"1"]


async def test_a_kept_publish_expires_at_its_own_time_and_is_counted(autojump_clock):
    async with web_app(FAR_S, "node") as web:
        await queue(web, b"old")
        await trio.sleep(20)
        await queue(web, b"new")
        await web.read("result.a", TOO_SHORT_S)
        await trio.sleep(15)
        assert await web.read("result.a", 3) == [b"new"]
        assert web.app.pubsub().counters_by_name["queued_publishes_dropped_unclaimed"] == 1


async def test_a_reader_that_gets_a_large_backlog_during_its_entry_counts_no_drop(autojump_clock):
    async with web_app(FAR_S, "node") as web:

        async def queue_meanwhile():
            await trio.sleep(0.1)
            await queue(web, *[b"1"] * 1_100)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(queue_meanwhile)
            assert len(await web.read("result.a", 3, buffer_items=10_000)) == 1_100
        assert not web.app.pubsub().counters_by_name["queued_publishes_dropped_unclaimed"]


async def test_a_publish_whose_time_ends_during_its_readers_entry_counts_no_drop(autojump_clock):
    async with web_app(FAR_S, "node") as web:

        async def read_another():
            await trio.sleep(0.4)
            await web.read("result.b", 3)

        await queue(web, b"1")
        await trio.sleep(29.8)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_another)
            assert await web.read("result.a", 3) == [b"1"]
        assert not web.app.pubsub().counters_by_name["queued_publishes_dropped_unclaimed"]


async def test_the_mark_takes_no_room_in_the_authors_queue(autojump_clock):
    async with web_app(FAR_S, "node") as web:
        await queue(web, *[bytes(65_536)] * 128)
        assert len(await web.read("result.a", 3)) == 128


async def test_only_the_plain_publishes_of_a_queued_ones_author_reach_the_next_try(autojump_clock):
    async with web_app(FAR_S) as web:
        other = await web.node(web.network.host(), bootstrap=await web.app.listen_addrs())
        await trio.sleep(30)
        await queue(web, b"queued")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(web.read, "result.a", TOO_SHORT_S)
            await trio.sleep(0.2)
            await web.near.publish("result.a", b"its author's")
            await other.publish("result.a", b"another's")
            await other.publish("result.a", b"another's queued", on_no_peers="queue")
            await other.publish_reliably("result.a", b"another's reliable")
        await trio.sleep(20)
        got = await web.read("result.a", 3)
    assert sorted(got) == [b"another's queued", b"another's reliable", b"its author's", b"queued"]
