"""The attempts of a failing job outlast an outage of a quarter of an hour, unless somebody has set up its retries."""

import itertools

import pytest
import trio

from dep2p import Backoff, ChannelLimits, QueueOptions
from dep2p.protocols.queues.wire.frames import _SETTLE_ITEM, DeliveryResult, Settle, decode_settle, settle_payload
from dep2p.testing import MemoryRealm
from dep2p.testing.virtual_time import run_seeded
from tests.node.queues.distributed.distributed_setup import cluster
from tests.node.queues.nodes import queue_sides

PATIENT, DOUBLING, AT_ONCE = [1, 10, 100, 900], [1, 2, 4, 8], [0, 0, 0, 0]


def gaps(times):
    return [round(later - earlier) for earlier, later in itertools.pairwise(times)]


async def gaps_of_a_handler(queues, **options):
    times, last = [], trio.Event()

    async def handle(_message):
        times.append(trio.current_time())
        if len(times) == 5:
            last.set()
        raise ConnectionError("the database is down")

    async with queues.consumer("jobs", "workers", handle, **options):
        await queues.publish("jobs", b"job", key="order 7")
        await last.wait()
        await trio.sleep(0.5)
    return gaps(times[:5])


async def gaps_of_a_loop(queues, *delay):
    times = []
    async with queues.consume("jobs", "workers", count=5) as messages:
        await queues.publish("jobs", b"job")
        async for message in messages:
            times.append(trio.current_time())
            await message.requeue(*delay)
    return gaps(times)


@pytest.mark.parametrize("way", ["normal", "fifo", "loop"])
async def test_five_attempts_of_a_client_last_17_minutes_and_raise_no_other_alarm(autojump_clock, way):
    async with MemoryRealm().client() as client:
        queues = client.queues
        await queues.create("jobs", QueueOptions(order="strict"))
        assert await (gaps_of_a_loop(queues) if way == "loop" else gaps_of_a_handler(queues, mode=way)) == PATIENT
        assert [each.body for each in await queues.dead_letters("jobs", "workers")] == [b"job"]
        await trio.sleep(5)
        (finding,) = (await client.admin.monitor()).attention
        assert finding.kind == "dead_letters" and "`dep2p queue dlq ls jobs workers" in finding.todo


@pytest.mark.parametrize("gaps_of", [gaps_of_a_handler, gaps_of_a_loop])
async def test_so_they_do_at_another_member(autojump_clock, gaps_of):
    async with queue_sides() as [broker, member]:
        await broker.queues.create("jobs")
        assert await gaps_of(member.at(broker)) == PATIENT


async def test_a_fifo_worker_keeps_the_order_of_a_key_through_two_minutes_without_its_database(autojump_clock):
    stored = []

    async def handle(message):
        if trio.current_time() < back_s:
            raise ConnectionError("the database is down")
        stored.append(message.body)

    async with queue_sides(1) as [broker]:
        orders, back_s = await broker.queues.create("orders", {"order": "strict"}), trio.current_time() + 120
        async with orders.consumer("billing", handle, mode="fifo"):
            await orders.publish(b"created", key="order 7")
            await trio.sleep(110)
            await orders.publish(b"paid", key="order 7")
            await trio.sleep(910)
    assert stored == [b"created", b"paid"]


@pytest.mark.parametrize(
    "options",
    [{"max_attempts": 5}, QueueOptions(max_attempts=5), {"max_attempts": 100}, {"max_attempts": 0}, {"ttl_s": 60}],
)
@pytest.mark.parametrize(("gaps_of", "expected"), [(gaps_of_a_handler, DOUBLING), (gaps_of_a_loop, AT_ONCE)])
async def test_chosen_attempts_and_a_short_time_to_live_make_retries_quick(autojump_clock, options, gaps_of, expected):
    async with queue_sides() as [broker, member]:
        await member.at(broker).create("jobs", options)
        assert await gaps_of(member.at(broker)) == expected


@pytest.mark.parametrize(
    ("limits", "expected"), [(ChannelLimits(backoff_s=(2,)), [2] * 4), (ChannelLimits(max_attempts=5), AT_ONCE)]
)
async def test_the_limits_of_a_channel_are_followed(autojump_clock, limits, expected):
    async with queue_sides(1) as [broker]:
        await broker.queues.create("jobs")
        await broker.queues.create_channel("jobs", "workers")
        await broker.queues.set_channel_limits("jobs", "workers", limits)
        assert await gaps_of_a_loop(broker.queues) == expected


async def test_a_consumers_own_delays_are_kept(autojump_clock):
    async with MemoryRealm().client() as client:
        await client.queues.create("jobs")
        assert await gaps_of_a_handler(client.queues, retry=Backoff(3, 3)) == [3] * 4
        assert await gaps_of_a_loop(client.queues, 0) == AT_ONCE
        assert await gaps_of_a_loop(client.queues, 0.001) == AT_ONCE


@pytest.mark.parametrize(("options", "first"), [({}, 1), ({"max_attempts": 5}, 0)])
async def test_the_shards_of_a_queue_know_what_was_chosen(autojump_clock, options, first):
    async with cluster(3) as nodes:
        sides = nodes.sides
        queues = sides[0].queues
        await queues.create("jobs", options, nodes=[sides[1].peer, sides[2].peer])
        async with queues.consume("jobs", "workers") as messages:
            await queues.publish("jobs", b"job")
            await (await anext(messages)).requeue()
            failed_s = trio.current_time()
            await anext(messages)
            assert round(trio.current_time() - failed_s) == first


async def runs_until_the_key_moves_on(queues, run_s, **options):
    """Start a FIFO worker again and again, for at most 2,000 s. Return the times of a failing job's attempts."""
    times, done = [], []

    async def handle(message):
        (times if message.body == b"bad" else done).append(trio.current_time())
        if message.body == b"bad":
            raise KeyError("total")

    await queues.create("jobs", {"order": "strict"})
    await queues.publish_many("jobs", [b"bad", b"good"], key="order 7")
    began_s = trio.current_time()
    while not done and trio.current_time() < began_s + 2_000:
        async with queues.consumer("jobs", "workers", handle, mode="fifo", **options):
            await trio.sleep(run_s)
        await trio.sleep(60)
    return times, bool(done)


@pytest.mark.parametrize("way", ["client", "member"])
async def test_fifo_workers_that_run_briefly_get_past_a_bad_job_but_no_sooner(autojump_clock, way):
    async with MemoryRealm().client() if way == "client" else queue_sides() as opened:
        queues = opened.queues if way == "client" else opened[1].at(opened[0])
        times, has_moved_on = await runs_until_the_key_moves_on(queues, 20)
        assert has_moved_on and times[-1] - times[0] > sum(PATIENT)
        assert [each.body for each in await queues.dead_letters("jobs", "workers")] == [b"bad"]


async def test_a_fifo_worker_without_a_limit_spends_none_of_the_queues_attempts(autojump_clock):
    async with queue_sides(1) as [broker]:
        _, has_moved_on = await runs_until_the_key_moves_on(broker.queues, 20, max_attempts=0)
        async with broker.queues.consume("jobs", "workers", exclusive=True) as messages:
            assert (has_moved_on, (await anext(messages)).attempts) == (False, 2)


@pytest.mark.parametrize("way", ["normal", "fifo", "loop"])
def test_a_job_near_its_expiry_becomes_a_dead_letter_in_time(way):
    async def main():
        times = []

        async def handle(_message):
            times.append(trio.current_time())
            raise ConnectionError("the database is down")

        async with queue_sides(1) as [broker]:
            queues = broker.queues
            await queues.create("jobs", {"order": "strict", "ttl_s": 3_700})
            await queues.publish("jobs", b"late")
            await trio.sleep(3_100)
            if way == "loop":
                async with queues.consume("jobs", "workers", count=5) as messages:
                    with trio.move_on_after(60):
                        async for message in messages:
                            await message.requeue()
            else:
                async with queues.consumer("jobs", "workers", handle, mode=way):
                    await trio.sleep(60)
                assert gaps(times) == DOUBLING
            assert [each.body for each in await queues.dead_letters("jobs", "workers")] == [b"late"]

    run_seeded(main)


def test_a_job_with_time_to_spare_is_retried_patiently():
    async def main():
        async with queue_sides(1) as [broker]:
            await broker.queues.create("jobs", {"ttl_s": 4_000})
            assert await gaps_of_a_handler(broker.queues) == await gaps_of_a_loop(broker.queues) == PATIENT

    run_seeded(main)


@pytest.mark.parametrize(("delay_ms", "sent", "read"), [(None, 1, None), (0, 0, 0), (1, 2, 2), (700, 700, 700)])
def test_a_requeue_without_a_delay_travels_as_the_previous_release_expects_it(delay_ms, sent, read):
    payload = settle_payload(7, [DeliveryResult(Settle.REQUEUE, 1, 9, delay_ms)])
    assert payload[8:] == _SETTLE_ITEM.pack(Settle.REQUEUE, 1, 9, sent, 0)
    assert decode_settle(payload) == (7, [DeliveryResult(Settle.REQUEUE, 1, 9, read)])
