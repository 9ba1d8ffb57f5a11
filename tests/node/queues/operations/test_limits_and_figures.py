"""Limits of queues and channels, their figures, and deferred messages; in virtual time."""

from itertools import pairwise

import pytest
import trio
from trio.testing import MockClock

from dep2p import ChannelLimits, QueueLimits
from dep2p.errors import ChannelNotFoundError, QueueAccessError, QueueFullError, QueueMessageNotFoundError
from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.flow.meter import ChannelMeter, percentile_s
from dep2p.protocols.queues.wire.frames import WireMessage
from tests.node.messaging.nodes import REALM
from tests.node.queues.distributed.distributed_setup import cluster, make, shards
from tests.node.queues.nodes import queue_sides


async def _taken(queues: Queues, channel: str, within_s: float, *, exclusive: bool = False) -> list[bytes]:
    found: list[bytes] = []
    async with queues.consume("jobs", channel, max_in_flight=500, from_start=True, exclusive=exclusive) as messages:
        with trio.move_on_after(within_s):
            async for message in messages:
                found.append(message.body)
                await message.finish()
    return found


async def test_publishers_wait_at_the_queue_s_rate_also_after_a_restart(autojump_clock: MockClock) -> None:
    async with cluster(1) as nodes:
        await nodes.sides[0].queues.create("jobs")
        await nodes.sides[0].queues.set_limits("jobs", QueueLimits(publish_per_s=0.001))
        await nodes.kill(0)
        await nodes.restart(0)
        queues, began_s = nodes.sides[0].queues, trio.current_time()
        await queues.create("jobs")
        for _ in range(4):
            await queues.publish("jobs", b"x")
        assert trio.current_time() - began_s == pytest.approx(3_000, abs=100)
        with pytest.raises(QueueFullError, match=r"accepts 0\.001 messages a second"):
            await queues.publish("jobs", b"x", timeout_s=1)
        await queues.set_limits("jobs", QueueLimits())
        await queues.publish("jobs", b"x", timeout_s=0)


async def test_a_member_s_rate_holds_no_other_member_and_no_publish_that_was_taken(autojump_clock: MockClock) -> None:
    async with queue_sides(3) as [broker, fast, other]:
        await broker.queues.create("jobs", access={"administer": "owner"})
        await broker.queues.set_limits("jobs", QueueLimits(member_publish_per_s=0.001))
        queues, messages = fast.at(broker), [WireMessage(b"", b"x")]
        first = await queues.publish_sequenced("jobs", messages, (b"p" * 16, 1))
        with pytest.raises(QueueFullError, match="from each member"):
            await queues.publish_sequenced("jobs", messages, (b"p" * 16, 2))
        assert await queues.publish_sequenced("jobs", messages, (b"p" * 16, 1)) == first
        await other.at(broker).publish("jobs", b"y", timeout_s=1)
        with pytest.raises(QueueAccessError):
            await queues.set_limits("jobs", QueueLimits())


@pytest.mark.parametrize("exclusive", [False, True])
async def test_a_channel_delivers_at_its_rate_and_the_others_do_not(autojump_clock: MockClock, exclusive: bool) -> None:
    async with queue_sides(1) as [side]:
        await side.queues.create("jobs")
        await side.queues.create_channel("jobs", "slow", exclusive=exclusive)
        await side.queues.set_channel_limits("jobs", "slow", ChannelLimits(deliver_per_s=5))
        await side.queues.publish_many("jobs", [b"x"] * 200)
        assert len(await _taken(side.queues, "fast", 1)) == 200
        assert len(await _taken(side.queues, "slow", 10.1, exclusive=exclusive)) == 5 + 50


async def test_a_channel_has_its_own_attempts_time_and_back_off(autojump_clock: MockClock) -> None:
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", {"max_attempts": 2})
        await queues.create_channel("jobs", "c")
        await queues.set_channel_limits("jobs", "c", ChannelLimits(max_attempts=5, msg_timeout_s=3, backoff_s=(10, 50)))
        with pytest.raises(ValueError, match="msg_timeout_max_s"):
            await queues.set_channel_limits("jobs", "c", ChannelLimits(msg_timeout_s=1e6))
        await nodes.kill(0)
        await nodes.restart(0)
        queues, times = nodes.sides[0].queues, list[float]()
        await queues.publish("jobs", b"x")
        async with queues.consume("jobs", "c") as messages:
            for delay_s in (0, None, 70, 1, 0):
                message = await anext(messages)
                times.append(trio.current_time())
                if delay_s is not None:
                    await message.requeue(delay_s)
        assert [round(after - before) for before, after in pairwise(times)] == [10, 3 + 50, 70, 50]
        assert [each.attempts for each in await queues.dead_letters("jobs", "c")] == [5]


async def test_limits_figures_and_deferred_messages_cover_all_shards(autojump_clock: MockClock) -> None:
    async with queue_sides(3) as [controller, one, two]:
        queues, limits = controller.queues, (QueueLimits(publish_per_s=900), ChannelLimits(max_attempts=7))
        await make(queues, [one], 2)
        await queues.create_channel("jobs", "c")
        await queues.set_limits("jobs", limits[0])
        await queues.set_channel_limits("jobs", "c", limits[1])
        await queues.expand("jobs", 3, nodes=[two.peer])
        infos = [await side.queues.info(shard) for side in (one, two) for shard in shards(side)]
        share = QueueLimits(publish_per_s=300), limits[1]
        assert [(each.limits, each.channel("c").limits) for each in infos] == [share] * 3
        ids = sorted([await queues.publish("jobs", b"x", delay_s=9_000) for _ in range(6)])
        assert [each.id for each in await one.at(controller).deferred("jobs")] == ids
        assert [each.id for each in await queues.deferred("jobs", after=ids[0], count=2)] == ids[1:3]
        assert await queues.cancel_deferred("jobs", ids[:1]) == 1
        assert await queues.reschedule("jobs", ids[:5], 0) == 4
        assert len(await _taken(queues, "c", 5)) == 4
        (stats,) = await one.at(controller).stats("jobs")
        assert (stats.lag, stats.deferred, stats.finished, stats.latency.count) == (1, 1, 4, 4)


async def test_the_oldest_message_is_found_on_disk_behind_deferred_ones_and_latency_has_the_handler_s_time(
    autojump_clock: MockClock,
) -> None:
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", {"msg_timeout_s": 9_000, "msg_timeout_max_s": 9_000})
        await queues.create_channel("jobs", "c")
        await queues.create_channel("jobs", "none", filter="tag = other")
        await queues.publish("jobs", b"later", delay_s=90_000)
        await queues.publish("jobs", b"now")
        await nodes.kill(0)
        await nodes.restart(0)
        queues, engine = nodes.sides[0].queues, nodes.sides[0].engine
        await trio.sleep(1_000)
        await engine.figures.refresh()
        ages = [engine.figures.of(each).oldest_s for each in engine.registry.find(REALM, "jobs").channels.values()]
        assert ages == [pytest.approx(1_000, abs=100), 0]
        async with queues.consume("jobs", "c") as messages:
            message = await anext(messages)
            await trio.sleep(3_000)
            await message.finish()
        stats = (await queues.stats("jobs"))[0]
        assert (stats.lag, stats.deferred, stats.oldest_s) == (1, 1, 0)
        assert 3_900 < stats.latency.p50_s < 4_900


def test_percentiles_forget_and_totals_do_not() -> None:
    meter, minute_us = ChannelMeter(), 60_000_000
    for minute in range(1, 31):
        meter.add([minute * minute_us - each * 1_000 for each in range(1, 121)], minute * minute_us)
    recent = meter.recent(30 * minute_us)
    assert (recent.total(), meter.total().total()) == (1_200, 3_600)
    assert 0.060 <= percentile_s(recent, 0.5) <= 0.060 * 1.19
    assert meter.finished_per_s(31 * minute_us) == 2
    assert not meter.recent(40 * minute_us)


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("restarts", ["never", "before", "after"])
async def test_deferred_messages_are_cancelled_and_rescheduled_for_good(
    autojump_clock: MockClock, restarts: str, exclusive: bool
) -> None:
    async with cluster(1) as nodes:

        async def at(moment: str) -> Queues:
            if moment == restarts:
                await nodes.kill(0)
                await nodes.restart(0)
            return nodes.sides[0].queues

        queues = await at("start")
        await queues.create("jobs")
        ids = await queues.publish_many("jobs", [b"early", b"stays", b"gone", b"soon", b"late"], delay_s=5_000)
        await queues.cancel_deferred("jobs", ids[:1])
        with pytest.raises(ChannelNotFoundError, match="no channel that could store"):
            await queues.reschedule("jobs", ids, 1)
        await queues.create_channel("jobs", "a", exclusive=exclusive)
        await queues.create_channel("jobs", "b", from_start=True)
        due = await queues.publish("jobs", b"due")
        queues = await at("before")
        with pytest.raises(QueueMessageNotFoundError):
            await queues.cancel_deferred("jobs", [due, ids[0]])
        await queues.cancel_deferred("jobs", ids[2:3])
        await queues.reschedule("jobs", ids[3:4], 1_000, channel="a")
        await queues.reschedule("jobs", ids[4:], 90_000)
        queues = await at("after")
        assert [each.body for each in await queues.deferred("jobs")] == [b"stays", b"soon", b"late"]
        await trio.sleep(2_000)
        assert sorted(await _taken(queues, "a", 1, exclusive=exclusive)) == [b"due", b"soon"]
        assert await _taken(queues, "b", 4_000) == [b"due", b"stays", b"soon"]
        assert not {b"early", b"gone"} & set(await _taken(queues, "new", 1))
