"""A wrong clock leaves no trace in a queue store."""

import pytest
import trio

from dep2p.protocols.queues.flow.schedule import Timing
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.names import ALREADY
from dep2p.protocols.queues.operations.schedules import SetSchedule
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from dep2p.protocols.timing.steady_clock import SETTLE_S, SteadyClock
from tests.node.queues.broker.engine_setup import PersistentMemoryStore, messages
from tests.node.queues.nodes import running_engine

DAY_S = 86_400


def test_sleep_is_followed_at_once_and_a_step_when_it_has_lasted():
    clock = SteadyClock()
    assert clock.offset_s(0, 1_000, 0) == 1_000
    assert clock.offset_s(1, 1_501, 501) == 1_500
    assert clock.offset_s(2, 1_002, 502) == 1_500
    assert clock.offset_s(2 + SETTLE_S, 1_002 + SETTLE_S, 502 + SETTLE_S) == 1_000


async def _is_repeat(engine, dedup_id):
    [(_partition, seq)] = await engine.publish("", "jobs", [NewMessage(b"x", dedup_id=dedup_id)])
    return bool(seq & ALREADY)


async def _runs_in(engine, seconds):
    before = (await engine.inspector.summary("", "jobs")).messages
    await trio.sleep(seconds)
    return (await engine.inspector.summary("", "jobs")).messages - before


@pytest.mark.parametrize("wrong_by_s", [DAY_S, -DAY_S])
async def test_a_short_glitch_changes_nothing(autojump_clock, machine_clock, wrong_by_s):
    async with running_engine() as engine:
        await engine.create_queue("", "jobs", QueueOptions(ttl_s=600, dedup_window_s=600))
        await _is_repeat(engine, "a")
        await engine.schedules.set("", SetSchedule(queue="jobs", schedule="s", timing=Timing(every_s=1), body=b""))
        await trio.sleep(0.5)
        machine_clock.wrong_by_s = wrong_by_s
        assert await _runs_in(engine, 3) == 3
        machine_clock.wrong_by_s = 0
        assert await _is_repeat(engine, "a")
        assert abs(engine.wall_us() / 1e6 - machine_clock.time()) < 1


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("timing", [Timing(every_s=60), Timing(cron="* * * * *")])
async def test_a_schedule_goes_on_after_a_clock_that_was_ahead_for_long(
    autojump_clock, machine_clock, timing, restarts
):
    store, machine_clock.wrong_by_s = PersistentMemoryStore(), DAY_S
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await engine.schedules.set("", SetSchedule(queue="jobs", schedule="s", timing=timing, body=b""))
        assert await _runs_in(engine, 130) == 2
        machine_clock.wrong_by_s = 0
        if not restarts:
            await trio.sleep(2 * SETTLE_S + 5)
            assert await _runs_in(engine, 180) == 3
            return
    async with running_engine(store) as engine:
        assert await _runs_in(engine, 181) == 3


async def test_a_correction_of_minutes_repeats_no_daily_run(autojump_clock, machine_clock):
    async with running_engine() as engine:
        await engine.create_queue("", "jobs")
        timing = Timing(every_s=DAY_S, start_s=machine_clock.START_S + 10)
        await engine.schedules.set("", SetSchedule(queue="jobs", schedule="s", timing=timing, body=b""))
        assert await _runs_in(engine, 20) == 1
        machine_clock.wrong_by_s = -600
        assert await _runs_in(engine, 1_200) == 0


async def test_times_from_a_clock_that_was_ahead_hold_nothing_back(autojump_clock, machine_clock):
    store, machine_clock.wrong_by_s = PersistentMemoryStore(), DAY_S
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs", QueueOptions(dedup_window_s=100, retention_s=100))
        await _is_repeat(engine, "early")
        await engine.publish("", "jobs", messages(b"again"))
        async with await engine.subscribe("", "jobs", "c") as consumer:
            for kind in (Settle.FINISH, Settle.REQUEUE):
                [each] = await consumer.receive()
                await consumer.confirm([DeliveryResult(kind, each.partition, each.seq, 20_000)])
        await engine.publish("", "jobs", messages(b"delayed", delay_s=10))
        await trio.sleep(3)
    machine_clock.wrong_by_s = 0
    async with running_engine(store) as engine:
        began_s, came = trio.current_time(), []
        async with await engine.subscribe("", "jobs", "c") as consumer:
            for _ in range(2):
                [each] = await consumer.receive()
                consumer.finish([(each.partition, each.seq)])
                came.append((each.body, round(trio.current_time() - began_s)))
        assert came == [(b"delayed", 10), (b"again", 20)]
        assert [await _is_repeat(engine, each) for each in ("early", "late")] == [True, False]
        assert (await engine.inspector.summary("", "jobs")).kept == 3
        await trio.sleep(110)
        assert [await _is_repeat(engine, each) for each in ("early", "late")] == [False, False]
        assert (await engine.inspector.summary("", "jobs")).kept == 0
