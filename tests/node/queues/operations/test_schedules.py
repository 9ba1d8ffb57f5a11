"""Schedules: their times where the clock changes, missed runs, and each run once over crashes."""

from datetime import datetime
from typing import Literal
from zoneinfo import ZoneInfo

import pytest
import trio
from trio.testing import MockClock

from dep2p import Timing
from dep2p.errors import QueueAccessError, QueueFullError, QueueMessageNotFoundError, StoreError
from dep2p.node.queues.broker.operations.timetable import Timetable
from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.records import StoreBatch
from tests.node.queues.conftest import MachineClock
from tests.node.queues.distributed.distributed_setup import cluster, make
from tests.node.queues.nodes import exported, queue_sides

START_S = MachineClock.START_S
BERLIN = "Europe/Berlin"


async def _runs(queues: Queues) -> list[int]:
    return sorted(int(str(each.headers["scheduled_s"])) - START_S for each in await exported(queues, "jobs"))


@pytest.mark.parametrize(
    ("cron", "every_s", "since", "expected"),
    [
        ("30 2 * * *", 0, "2027-03-27T12:00", ["28 03:00 CEST", "29 02:30 CEST"]),
        ("30 2 * * *", 0, "2027-10-30T12:00", ["31 02:30 CEST", "01 02:30 CET"]),
        ("@hourly", 0, "2027-10-31T01:30", ["31 02:00 CEST", "31 02:00 CET"]),
        ("@midnight", 0, "2027-03-27T12:00", ["28 00:00 CET", "29 00:00 CEST"]),
        ("0 9 * * SAT-SUN", 0, "2027-03-24T12:00", ["27 09:00 CET", "28 09:00 CEST"]),
        ("0 9 * * sun-sun", 0, "2027-03-24T12:00", ["28 09:00 CEST", "04 09:00 CEST"]),
        ("", 86_400, "2027-03-26T12:00", ["27 12:00 CET", "28 12:00 CEST"]),
        ("", 43_200, "2027-03-27T12:00", ["28 00:00 CET", "28 13:00 CEST"]),
    ],
)
def test_runs_where_the_clock_changes(cron: str, every_s: int, since: str, expected: list[str]) -> None:
    since_s = int(datetime.fromisoformat(since).replace(tzinfo=ZoneInfo(BERLIN)).timestamp())
    table = Timetable(Timing(cron=cron, every_s=every_s, time_zone=BERLIN, missed="all"), since_s)
    runs = [since_s]
    for _ in range(5):
        runs.append(table.after(runs[-1]))
    assert [f"{datetime.fromtimestamp(each, ZoneInfo(BERLIN)):%d %H:%M %Z}" for each in runs[1:3]] == expected
    assert table.due(runs[1], runs[4]) == (runs[1:5], 0, runs[5])


@pytest.mark.parametrize(
    ("missed", "expected"), [("all", [300, 600, 900, 1200]), ("latest", [300, 900, 1200]), ("skip", [300, 1200])]
)
async def test_missed_runs_follow_the_policy(
    autojump_clock: MockClock,
    machine_clock: MachineClock,
    missed: Literal["all", "latest", "skip"],
    expected: list[int],
) -> None:
    async with cluster(1) as nodes:
        timing = Timing(cron="*/5 * * * *", missed=missed)
        await nodes.sides[0].queues.create("jobs")
        await nodes.sides[0].queues.set_schedule("jobs", "s", timing, b"x")
        await trio.sleep_until(400)
        await nodes.kill(0)
        await trio.sleep_until(1_000)
        await nodes.restart(0)
        await trio.sleep_until(1_300)
        queues = nodes.sides[0].queues
        info = await queues.set_schedule("jobs", "s", timing, b"y")
        assert (info.runs, info.missed, info.next_s - START_S) == (len(expected), 4 - len(expected), 1_500)
        await queues.delete_schedule("jobs", "s")
        await trio.sleep(1_000)
        assert await _runs(queues) == expected


@pytest.mark.parametrize("is_distributed", [False, True])
async def test_a_crash_between_a_run_and_its_record_repeats_nothing(
    autojump_clock: MockClock, machine_clock: MachineClock, is_distributed: bool
) -> None:
    async with cluster(2) as nodes:
        side = nodes.sides[0]
        await make(side.queues, nodes.sides[1:] if is_distributed else [], 2)
        await side.queues.set_schedule("jobs", "s", Timing(every_s=100, missed="all"), b"x")
        await trio.sleep_until(150)
        commit = side.engine.store.commit

        def refuse_progress(batch: StoreBatch) -> None:
            if any(key.startswith("schedule/") for key in batch.definitions):
                raise StoreError("the disk fails")
            commit(batch)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(side.engine.store, "commit", refuse_progress)
            await trio.sleep_until(250)
            assert [(each.runs, each.problem) for each in await side.queues.schedules("jobs")] == [
                (1, "the disk fails")
            ]
            assert await _runs(side.queues) == [100, 200]
            await nodes.kill(0)
        await nodes.restart(0)
        await trio.sleep_until(350)
        assert await _runs(nodes.sides[0].queues) == [100, 200, 300]
        await nodes.sides[0].queues.delete("jobs")
        assert not [key for key in side.engine.store.load() if key.startswith("schedule/")]


async def test_a_schedule_that_cannot_run_or_may_not_publish_is_refused(
    autojump_clock: MockClock, machine_clock: MachineClock
) -> None:
    async with queue_sides(2) as [broker, member]:
        await broker.queues.create("jobs", access={"publish": "owner", "administer": "members"})
        zones = ["Mars/Olympus", "../../etc/passwd", "/etc/passwd", "Europe", "", "a\0"]
        crons = ["* * *", "61 * * * *", "0 0 31 2 *", "*/0 * * * *", "² * * * *"]
        for timing in [*(Timing(every_s=1, time_zone=each) for each in zones), *(Timing(cron=each) for each in crons)]:
            with pytest.raises(ValueError, match=r"unknown time zone|not a cron expression"):
                await broker.queues.set_schedule("jobs", "s", timing, b"x")
        with pytest.raises(QueueAccessError):
            await member.at(broker).set_schedule("jobs", "s", Timing(every_s=1), b"x")
        with pytest.raises(QueueMessageNotFoundError, match="schedules: none"):
            await broker.queues.delete_schedule("jobs", "s")


@pytest.mark.parametrize(("size", "most", "limit"), [(16_384, 100, "bytes together"), (1_000, 1_000, "1000 schedules")])
async def test_a_member_can_replace_and_list_all_schedules_at_each_limit(autojump_clock, size, most, limit):
    never = Timing(every_s=86_400, start_s=2**32)
    async with queue_sides() as (broker, member):
        await broker.queues.create("jobs")
        for number in (*range(most), 0):
            await broker.queues.set_schedule("jobs", f"{number:064}", never, bytes(size))
        with pytest.raises(QueueFullError, match=limit):
            await broker.queues.set_schedule("jobs", "more", never, b"")
        assert len(await member.at(broker).schedules("jobs")) == most


@pytest.mark.parametrize("boots", [1, 2])
@pytest.mark.parametrize("timing", [Timing(cron="*/5 * * * *", missed="all"), Timing(every_s=300)])
async def test_boots_with_a_clock_that_is_behind_repeat_no_run(autojump_clock, machine_clock, timing, boots):
    async with cluster(1) as nodes:
        await nodes.sides[0].queues.create("jobs")
        await nodes.sides[0].queues.set_schedule("jobs", "s", timing, b"x")
        await trio.sleep_until(650)
        for _ in range(boots):
            await nodes.kill(0)
            machine_clock.wrong_by_s -= 86_400
            await nodes.restart(0)
            await trio.sleep(20)
        machine_clock.wrong_by_s = 0
        await trio.sleep_until(1_000)
        assert await _runs(nodes.sides[0].queues) == [300, 600, 900]
