"""The report names the member that holds the work up, and no healthy one."""

import math
from collections import Counter

import pytest
import trio

from dep2p.protocols.delivery.crowds import OWN_COPIES_MAX
from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.kernels import carry
from dep2p.spark_analytics.rollup import stored_periods
from tests.spark_analytics import planted_days
from tests.spark_analytics.edited import read_files
from tests.spark_analytics.fleet_truth import live_report
from tests.spark_analytics.traced_members import report_of, says, warnings_of


async def ignore(_message):
    pass


def assert_same_in_rounds(folder, report):
    live = live_report(folder / "traces")
    assert [each for each in live.findings if each.level != "note"] == [
        each for each in report.findings if each.level != "note"
    ]
    assert all(live.figures[name] == report.figures[name] for name in ("backlogs", "workers", "batches"))


def test_a_polling_script_and_a_deploy_raise_no_warning(tmp_path):
    async def scenario(members, programs):
        async def script():
            while True:
                async with bakery.subscribe("prices", keep_seat=False) as messages:
                    members.got["bakery"].add((await anext(messages)).body)
                    await trio.sleep(0.1)
                await trio.sleep(10)

        async def service():
            for seconds in (63, math.inf):
                with trio.move_on_after(seconds):
                    async with office.subscribe("orders", keep_seat=True) as messages:
                        async for message in messages:
                            members.got["office"].add(message.body)
                await trio.sleep(40)

        shop, office, bakery = [await members.start(name) for name in ("shop", "office", "bakery")]
        await trio.sleep(5)
        office.on_message("prices")(ignore)
        programs.start_soon(script)
        programs.start_soon(service)
        await trio.sleep(10)
        for number in range(40):
            await shop.publish_reliably("orders", b"%d" % number)
            for _ in range(3):
                await shop.publish("prices", b"%d" % number)
            await trio.sleep(4)

    handled, report = report_of(tmp_path, scenario)
    assert handled["office"] == 40 and handled["bakery"] >= 10
    assert warnings_of(report) == []


async def glance(members):
    """A script at bakery takes one of three orders, and ends."""
    async with members.nodes["bakery"].subscribe("orders", keep_seat=False) as orders:
        await trio.sleep(1)
        await members.order(3, 0)
        await anext(orders)


@pytest.mark.parametrize("reader", ["office", "shop"])
def test_an_order_that_only_a_script_has_left_unread_is_not_lost(tmp_path, reader):
    async def scenario(members, _programs):
        for name in ("shop", "office", "bakery"):
            await members.start(name, reads=name == reader)
        await trio.sleep(10)
        await glance(members)
        await trio.sleep(120)

    handled, report = report_of(tmp_path, scenario)
    assert handled[reader] == 3 and warnings_of(report) == []
    # The report of 0.15.0 would take another state for a handler that hangs.
    states = {
        each["state"]
        for events in read_files(tmp_path / "traces").values()
        for each in events
        if each["kind"] == "delivery"
    }
    assert states == {"created", "sending", "received", "repeated", "acknowledged", "passed_on"}


def power_cut(*, is_mended):
    """More subscribers are off than get copies of their own, while three orders are published."""

    async def scenario(members, _programs):
        sensors = [f"sensor{number}" for number in range(OWN_COPIES_MAX + 1)]
        for name in ("shop", "office", *sensors):
            await members.start(name, reads=name in sensors)
        await trio.sleep(10)
        await members.stop(*sensors)
        await trio.sleep(20)
        await members.order(3, 0)
        await trio.sleep(100)
        for name in sensors if is_mended else ():
            await members.start(name, reads=True)
        await trio.sleep(40)

    return scenario


def test_a_crowd_that_returns_in_a_later_round_has_lost_nothing(tmp_path):
    handled, report = report_of(tmp_path, power_cut(is_mended=True))
    assert list(handled.values()) == [3] * (OWN_COPIES_MAX + 1) and warnings_of(report) == []
    assert_same_in_rounds(tmp_path, report)


def test_rounds_do_not_carry_the_orders_of_a_crowd_that_never_returns(tmp_path, monkeypatch):
    _, report = report_of(tmp_path, power_cut(is_mended=False))
    assert report.figures["topics"][0]["waiting_deliveries"] == 3 * (OWN_COPIES_MAX + 1)
    pooled, carried = Counter(), Counter()

    def counting(scope, end_us, rows):
        found = carry.reduce_period(scope, end_us, rows)
        pooled[end_us] += sum(rows["hold_rows"]["pooled"].to_pylist())
        carried[end_us] += len(found[carry.CARRIED + "hold_rows"])
        return found

    monkeypatch.setattr(stored_periods, "reduce_period", counting)
    assert_same_in_rounds(tmp_path, report)
    assert max(pooled.values()) == 3 and carried[max(carried)] == 0


def durable_readers(trouble):
    """The handler at office has ``trouble`` from the sixth order on. That at bakery starts late, and is slow."""

    async def scenario(members, _programs):
        async def bill(message):
            if int(message.body) >= 5:
                await trouble()
            members.got["office"].add(message.body)

        async def bake(message):
            await trio.sleep(16)
            members.got["bakery"].add(message.body)

        await (await members.start("shop")).queues.of("farm").create("stored", {"capture": "orders"})
        office, bakery = [await members.start(name) for name in ("office", "bakery")]
        await trio.sleep(5)
        office.on_message("orders", durable="billing")(bill)
        await trio.sleep(10)
        await members.order(30, every_s=3)
        bakery.on_message("orders", durable="baking")(bake)
        await trio.sleep(600)

    return scenario


def failing(until_s):
    async def fail():
        if trio.current_time() < until_s:
            raise OSError("the database is away")

    return fail


def test_durable_readers_that_recover_or_catch_up_raise_no_warning(tmp_path):
    handled, report = report_of(tmp_path, durable_readers(failing(until_s=400)))
    assert handled == {"office": 30, "bakery": 30}
    assert warnings_of(report) == []


@pytest.mark.parametrize(("trouble", "text"), [(failing(math.inf), "has been failing"), (trio.sleep_forever, "hangs")])
def test_a_stuck_durable_handler_is_named(tmp_path, trouble, text):
    handled, report = report_of(tmp_path, durable_readers(trouble))
    assert handled == {"office": 5, "bakery": 30}
    assert warnings_of(report) == [("stuck-reader", "office")]
    assert says(report, f"durable reader billing of orders at office.* {text}.* since ")
    assert_same_in_rounds(tmp_path, report)


def test_a_program_that_keeps_dying_on_one_message_is_named(tmp_path):
    async def scenario(members, programs):
        async def service():
            while True:
                try:
                    async with office.subscribe("orders", keep_seat=True) as messages:
                        async for message in messages:
                            if message.body == b"2":
                                raise OSError("a crash")
                except* OSError:
                    await trio.sleep(5)

        await members.start("shop")
        office = await members.start("office")
        programs.start_soon(service)
        await trio.sleep(10)
        await members.order(8, every_s=25)

    _, report = report_of(tmp_path, scenario)
    assert warnings_of(report) == [("stuck-reader", "office")]
    assert says(report, r"orders at office.* has died \d+ times on one message")


def weekend(does_return):
    """Orders and a job begin to wait for the laptop. Then all members are off for two days."""

    async def scenario(members, _programs):
        for name in ("shop", "office", "laptop"):
            laptop = await members.start(name, reads=name != "shop")
        await trio.sleep(10)
        await members.stop("laptop")
        await trio.sleep(10)
        await members.order(5, every_s=1)
        await members.nodes["shop"].send(laptop.peer_id, "jobs", b"job", reliable=True, ttl_s=7 * 86_400)
        await trio.sleep(10)
        await members.stop("office", "shop")
        await trio.sleep(2 * 86_400)
        await members.start("shop")
        await members.start("office", reads=True)
        if does_return:
            (await members.start("laptop", reads=True)).on_notify("jobs")(ignore)
        await trio.sleep(90)

    return scenario


def test_what_waits_is_counted_whole_also_if_the_trace_of_its_start_is_gone(tmp_path):
    _, report = report_of(tmp_path, weekend(does_return=False))
    assert ("waiting", "laptop") in warnings_of(report)
    assert_same_in_rounds(tmp_path, report)
    for name, events in read_files(tmp_path / "traces").items():
        if events[0]["t"] < report.tables["runs"]["last_t"].max() - 86_400e6:
            (tmp_path / "traces" / name).unlink()
    for each in (report, analyze(tmp_path / "traces")):
        assert says(each, r"^6 reliable messages wait for .*out of reach; the oldest has waited 2\.0 days")
        assert each.figures["unhandled_messages"] == 6


def test_an_absence_is_no_latency(tmp_path):
    handled, report = report_of(tmp_path, weekend(does_return=True))
    (topic,) = report.figures["topics"]
    assert handled["laptop"] == topic["waited_deliveries"] == 5 and topic["longest_wait_ms"] > 2 * 86_400_000
    assert topic["latency_ms"]["p99"] < 1_000
    assert warnings_of(report) == [] and report.figures["unhandled_messages"] == 0


def test_sql_tells_a_wait_from_latency_too(tmp_path, spark):
    report_of(tmp_path, weekend(does_return=True))
    analyze(tmp_path / "traces", silver=(table := str(tmp_path / "table")))
    rows = dataframes.deliveries(spark, table).collect()
    times = [(each.node_name, each.latency_ms is not None, each.waited_ms is not None) for each in rows]
    assert sorted(times) == [("laptop", False, True)] * 5 + [("office", True, False)] * 5


@pytest.mark.parametrize(("crashes", "kind"), [(0, None), (1, "killed"), (4, "crash-loop")])
def test_orderly_restarts_are_no_crash_and_hide_none(tmp_path, crashes, kind):
    async def scenario(members, _programs):
        for day in range(7):
            await members.stop(*members.nodes)
            await trio.sleep(86_400 * bool(day))
            for name in ("shop", "office", "till"):
                await members.start(name, reads=True)
            await trio.sleep(15)
            await members.order(1, every_s=5)
        for _ in range(crashes):
            await members.crash("till")
            await trio.sleep(20)
            await members.start("till", reads=True)
            await trio.sleep(20)

    assert warnings_of(report_of(tmp_path, scenario)[1]) == [(kind, "till")] * bool(kind)


def pool(slow_s):
    """Three members work on a batch and on requests. Each needs 0.1 s, but w3 needs ``slow_s``."""

    async def scenario(members, programs):
        async def worker(name, work_s):
            async def work(_message):
                await trio.sleep(work_s)
                return b""

            members.nodes[name].on_request("price")(work)
            async with members.nodes[name].queues.at(shop.peer_id).consumer("jobs", "workers", work, concurrency=1):
                await trio.sleep_forever()

        shop = await members.start("shop")
        await shop.queues.of("farm").create("jobs")
        for name, work_s in {"w1": 0.1, "w2": 0.1, "w3": slow_s}.items():
            await members.start(name)
            await trio.sleep(2)
            programs.start_soon(worker, name, work_s)
        await trio.sleep(5)
        await shop.queues.of("farm").queue("jobs").map([b"job"] * 200, name="film")
        for name in ("w1", "w2", "w3") * 10:
            await shop.request(members.nodes[name].peer_id, "price", b"")

    return scenario


def test_service_time_leaves_out_the_wait_among_prefetched_jobs(tmp_path):
    _, report = report_of(tmp_path, pool(0.1))
    assert [each["typical_ms"] for each in report.figures["workers"]] == [pytest.approx(100, abs=25)] * 6
    assert warnings_of(report) == []


def test_a_slow_worker_is_named_and_has_the_slowest_jobs_of_its_batch(tmp_path):
    _, report = report_of(tmp_path, pool(1.0))
    assert warnings_of(report) == [("slow-worker", "w3")] * 2
    assert says(report, r"w3.* needs 1\.0 s for a job of jobs/workers; the others 0\.1 s")
    assert says(report, r"w3.* needs 1\.0 s for a request for price; the others 0\.1 s")
    (batch,) = report.figures["batches"]
    assert batch["jobs"] == batch["finished"] == 200 and 9_000 < batch["duration_ms"] < 30_000
    assert {each["node"] for each in batch["slowest"]} == {report.findings[0].subject}
    assert_same_in_rounds(tmp_path, report)


def test_sql_names_the_worker_and_the_batch_of_each_job(tmp_path, spark):
    report_of(tmp_path, pool(1.0))
    analyze(tmp_path / "traces", silver=(table := str(tmp_path / "table")))
    rows = dataframes.queue_messages(spark, table).toArrow().to_pandas()
    medians = rows.groupby("worker_name")["service_ms"].median().to_dict()
    assert medians == pytest.approx({"w1": 100, "w2": 100, "w3": 1_000}, abs=25)
    assert set(rows["batch"]) == {"film"} and sorted(rows["job"]) == list(range(200))


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_planted_faults_are_named_and_healthy_days_are_not_warned_of(tmp_path):
    counts = planted_days.score(range(1_000, 1_100), tmp_path)
    assert counts["named"] >= 45 and counts["warned"] <= 2, counts
