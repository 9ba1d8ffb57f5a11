"""Batches, large bodies, and slow or changing readers in the mesh. A low `d_hi` lets five readers stand for many."""

import random
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import pytest
import trio

from dep2p import GossipParams
from tests.daemon.mqtt.sites_setup import publish_all
from tests.daemon.mqtt.world import Site
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, publish_as_batch, read

SMALL_MESH = GossipParams(d=3, d_lo=2, d_hi=4, d_out=1, d_score=2)


@asynccontextmanager
async def small_crowd(fleet, *patterns):
    """Yield an author, its readers, and their subscriptions to each pattern."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        author = await enter(fleet.running("author", pubsub_params=SMALL_MESH))
        readers = [fleet.hub, *[await enter(fleet.running(f"reader {each}")) for each in range(4)]]
        subscriptions = [[await enter(each.subscribe(pattern)) for each in readers] for pattern in patterns]
        await trio.sleep(10)
        yield author, readers, *subscriptions
        assert author.delivery().counters()["mesh_parcels_sent"]


async def read_all(subscriptions, quiet_s=10):
    async def read_one(subscription):
        found.append(await read(subscription, quiet_s))

    found = []
    async with trio.open_nursery() as nursery:
        for each in subscriptions:
            nursery.start_soon(read_one, each)
    return found


def stalls(author):
    return author.delivery().counters().get("mesh_lanes_stalled", 0)


@pytest.mark.long
@in_a_fleet
async def test_a_batch_beyond_the_window_reaches_programs_and_a_capture_in_order(fleet):
    await fleet.hub.queues.of("fleet").create("history", {"capture": "a.>"})
    async with small_crowd(fleet, "a.>") as (author, _, subscriptions):
        await publish_as_batch(author, sent := numbers(1_200))
        assert await read_all(subscriptions) == [sent] * 5
        assert (author.delivery().outbox(), stalls(author)) == ([], 0)
        async with fleet.hub.subscribe("a.>", since_s=600) as history:
            assert await read(history, 5) == sent


@pytest.mark.long
@in_a_fleet
async def test_a_batch_of_the_largest_bodies_is_divided(fleet):
    """https://github.com/vacp2p/nim-libp2p/pull/1640"""
    sent = [random.Random(each).randbytes(SMALL_MESH.message_bytes_max - 5_000) for each in range(3)]
    async with small_crowd(fleet, "a.>") as (author, _, subscriptions):
        await publish_as_batch(author, sent)
        assert [each == sent for each in await read_all(subscriptions, 60)] == [True] * 5
        assert not stalls(author)


async def alarm_behind_slow_work(author, works, alarms):
    """Return the delay of an alarm while each of the first subscriptions reads a message a second."""

    async def work(messages):
        async for _ in messages:
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for each in works:
            nursery.start_soon(work, each)
        for _ in range(6):
            await publish_as_batch(author, numbers(20))
            await trio.sleep(0.1)
        began_s = trio.current_time()
        await author.publish_reliably("alarm", b"fire")
        assert [(await anext(each)).body for each in alarms] == [b"fire"] * 5
        nursery.cancel_scope.cancel()
    return trio.current_time() - began_s


@in_a_fleet
async def test_an_alarm_does_not_wait_for_the_slow_readers_of_another_topic(fleet):
    async with small_crowd(fleet, "a.>", "alarm") as (author, _, works, alarms):
        assert await alarm_behind_slow_work(author, works, alarms) < 1
        assert not stalls(author)


@in_a_fleet
async def test_an_alarm_takes_its_own_links_when_slow_readers_have_filled_the_mesh(fleet):
    async with small_crowd(fleet, "a.>", "alarm") as (author, _, works, alarms):
        with patch("dep2p.node.delivery.mesh.author._UNCONFIRMED_MAX", 4):
            assert await alarm_behind_slow_work(author, works, alarms) < 5


@in_a_fleet
async def test_an_alarm_passes_slow_loggers_that_read_it_too(fleet):
    async with small_crowd(fleet, ">", "alarm") as (author, _, loggers, alarms):
        assert await alarm_behind_slow_work(author, loggers, alarms) < 1


@in_a_fleet
async def test_a_program_that_restarts_within_a_batch_gets_the_rest_once(fleet):
    async with small_crowd(fleet, "a.>") as (author, _, subscriptions), fleet.running("restarting") as node:
        async with node.subscribe("a.>") as messages:
            await trio.sleep(5)
            await publish_as_batch(author, numbers(20))
            got = [(await anext(messages)).body for _ in range(5)]
        async with node.subscribe("a.>") as messages:
            await author.publish_reliably("a.0", b"20", ttl_s=WEEK_S)
            assert got + await read(messages, 10) == numbers(21)
        assert await read_all(subscriptions) == [numbers(21)] * 5


@in_a_fleet
async def test_a_client_keeps_its_order_across_qos_levels_and_retained_messages(fleet):
    async with small_crowd(fleet, "a.>") as (author, readers, subscriptions):
        async with Site(author).running() as here, Site(readers[1]).running() as there:
            session, device = await there.subscriber("a/#"), await here.connect()
            await trio.sleep(5)
            await publish_all(device, "a/b", 1, numbers(40))
            while await device.read(4):
                pass
            for index, body in enumerate(numbers(52)[40:]):
                await device.publish("a/b", body, index % 3, retain=index % 2 == 0)
            assert await session.payloads(wait_s=10) == numbers(52)
            assert await read_all(subscriptions) == [numbers(52)] * 5
            assert not stalls(author)


@in_a_fleet
async def test_an_author_that_stops_sends_what_it_has_gathered(fleet):
    async with small_crowd(fleet, "a.>") as (author, _, subscriptions):
        await author.publish_reliably("a.0", b"x")
        await read_all(subscriptions, 1)
        async with fleet.running("brief", pubsub_params=SMALL_MESH) as brief:
            for body in numbers(30):
                await brief.publish_reliably("a.0", body)
        assert await read_all(subscriptions) == [numbers(30)] * 5
