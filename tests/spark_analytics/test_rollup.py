"""A pipeline computes only what is new, and its report is that of a batch over the same table."""

import shutil
from pathlib import Path

import pandas as pd
import pytest

from bench.spark.month_trace import DAY_S, START_S, MonthTrace
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.kernels import skew
from dep2p.spark_analytics.kernels.stages import SilverPass
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, analyse, surveyed
from dep2p.spark_analytics.metrics.selection import TraceSelection
from dep2p.spark_analytics.rollup.rollup import Rollup
from dep2p.traces.schema import DeliveryEvent
from tests.spark_analytics import app_trace
from tests.spark_analytics.days_trace import DAY_US, write_days

_ENDS = ("acknowledged", "failed", "expired")


class GrowingTable(LocalEngine):
    """Takes in trace files, and notes the hour at which each pass of a rollup begins; None for the first period."""

    def __init__(self, root: Path) -> None:
        super().__init__(partitions=2)
        self.root, self.traces, self.places, self.passes, self._read = root, root / "traces", [], [], set()

    def run(self, silver, work):
        hour = (work.mapper.args[0].period.begin // 10**6 - START_S) // 3600
        self.passes.append(hour if hour > 0 else None)
        return super().run(silver, work)

    def take(self, *, without=()):
        new = set(self.traces.rglob("*.zst")) - self._read - set(without)
        self._read |= new
        self.places.append(str(self.root / f"silver-{len(self._read)}"))
        self.compact(sorted(map(str, new)), self.places[-1])

    def check(self, engine=None, **given):
        """Compare a restarted rollup with a batch, and return its passes."""
        self.passes, options = [], AnalysisOptions(**given)
        ours = analyse(engine or self, self.places, options, earlier=Rollup(self.root / "figures"))
        batch = analyse(LocalEngine(), self.places, options)
        assert ours.tables.keys() == batch.tables.keys()
        for tables in (ours.tables, batch.tables):  # of the pauses between files, a rollup keeps the longest
            tables["pauses"] = tables["pauses"].eval("us = end - begin").groupby("node")[["us"]].max()
        for name, table in batch.tables.items():
            pd.testing.assert_frame_equal(ours.tables[name], table, obj=name)
        assert (ours.files, ours.duplicate_sources) == (batch.files, batch.duplicate_sources)
        return self.passes


@pytest.fixture
def table(tmp_path):
    return GrowingTable(tmp_path)


@pytest.fixture
def trace(table):
    return MonthTrace(table.traces, members=6, every_s=600, losses=(7_200,))


def test_a_round_computes_the_open_hour_and_the_periods_that_changed(table, trace):
    trace.write(DAY_S)
    table.take()
    trace.write(3 * DAY_S + 5_400)
    late = sorted(table.traces.glob("date=*-02/hour=07/*"))[:1]
    table.take(without=late)
    assert table.check() == [None, 24, 48, 72, 73]
    trace.write(trace.now_s + 3_600)
    table.take(without=late)
    assert table.check() == [73, 74]
    table.take()
    assert table.check() == [24, 74]
    files = len(list((table.root / "figures").iterdir()))
    shutil.rmtree(table.places.pop(0))
    assert table.check(points=60) == [None, 74]  # shorter steps would need every period again
    assert len(list((table.root / "figures").iterdir())) < files


def test_a_round_handles_no_more_rows_as_a_backlog_ages(table, monkeypatch):
    trace = MonthTrace(table.traces, members=6, every_s=1_800, held_each=50, held_until_s=7_200)
    real, rows, costs = SilverPass.reduce, [], []

    def reduce(work, named):
        rows.extend(len(each) for _, each in named)
        return real(work, named)

    monkeypatch.setattr(SilverPass, "reduce", reduce)
    for day in (1, 4):
        trace.write(day * DAY_S + 5_400)
        table.take()
        for _ in range(2):  # the first round catches up
            rows.clear()
            found = analyse(table, table.places, earlier=Rollup(table.root / "figures"))
        assert found.tables["topic_sums"]["waiting"].sum() == 200
        costs.append(sum(rows))
    assert 600 < costs[1] <= costs[0]


@pytest.mark.long
def test_stored_figures_survive_compaction_and_longer_steps(table, trace):
    trace.write(5_400)
    table.take()
    assert table.check() == [None, 1]
    trace.write(12 * 3_600)
    table.places = [str(table.root / "compacted")]
    table.compact([str(table.traces)], table.places[0])
    assert table.check() == [1, 11]


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"selection": TraceSelection(since=3_000, until=-4_000)}, id="window"),
        pytest.param({"selection": TraceSelection(nodes=["member-1"])}, id="node"),
        pytest.param({"settle_s": 5_000.0}, id="settle"),
        pytest.param({"points": 1_000}, id="points"),
    ],
)
def test_other_options_do_not_get_the_stored_figures(table, trace, options):
    trace.write(4 * 3_600)
    table.take()
    table.check()
    table.check(**options)


@pytest.mark.long
@pytest.mark.parametrize("damage", ["cut", "gone", "index"])
def test_damaged_figures_are_computed_again(table, trace, damage):
    trace.write(5_400)
    table.take()
    table.check()
    for path in (table.root / "figures").glob("*.json" if damage == "index" else "*.arrow"):
        path.write_bytes(path.read_bytes()[:100])
        if damage == "gone":
            path.unlink()
    assert table.check() == [None, 1]


@pytest.mark.long
def test_the_survey_does_not_grow_with_the_files_and_a_copy_still_counts_once(table, trace):
    for until_s in range(600, 30_000, 600):
        trace.write(until_s)
    table.take()
    survey = surveyed(table, table.places, AnalysisOptions(), Rollup(table.root / "figures"))
    assert survey.found.files == 49 * 6 and survey.raw["stretches"]["source_id"].nunique() == 3 * 6
    assert len(survey.names) < 30
    shutil.copytree(next(table.traces.glob("*/hour=03")), table.traces / "copy")
    table.take()
    table.check()


@pytest.mark.long
@pytest.mark.parametrize("ahead_us", [0, 20_000_000, 7_200_000_000, -3 * DAY_US])
def test_a_message_that_spreads_across_midnight_counts_once_whatever_the_clocks_show(table, ahead_us):
    write_days(table.traces, 3, cat_ahead_us=ahead_us)
    table.take()
    assert len(table.check()) >= 4


def _write_slow_apps(table, monkeypatch, seed, slower):
    """The trace of apps, stretched so that messages wait across midnight."""
    write_node, start_us = app_trace.write_node, app_trace.START_US

    def write_slowly(directory, node, events, **_):
        # The generator may send a message again after its end, which no node does.
        ends = {one.msg: one.t for one in events if isinstance(one, DeliveryEvent) and one.state in _ENDS}
        events = [one for one in events if getattr(one, "state", "") != "sending" or one.t <= ends.get(one.msg, one.t)]
        for event in events:
            event.t = start_us + DAY_US + (event.t - start_us - 6_000_000) * slower
            if getattr(event, "state", "") == "handed_out":
                event.duration_us = (event.duration_us - 3) * slower
        write_node(directory, node, events)

    monkeypatch.setattr(app_trace, "write_node", write_slowly)
    app_trace.write_apps(table.traces, seed)
    table.take()


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(8))
def test_queues_sessions_and_reliable_messages_are_carried_from_period_to_period(table, monkeypatch, seed):
    if seed % 2:
        monkeypatch.setattr(skew, "RANGE_EVENTS", 16)
    _write_slow_apps(table, monkeypatch, seed, 1_000)
    assert len(table.check()) == 3


@pytest.mark.long
def test_spark_carries_the_same_rows(table, monkeypatch, spark_engine):
    _write_slow_apps(table, monkeypatch, 1, 100)
    table.check(spark_engine)


@pytest.mark.long
def test_ten_bad_minutes_are_found_between_the_samples_of_a_long_trace(table):
    trace = MonthTrace(table.traces, members=6, every_s=120, partitions=(4_800, 21_360), losses=(12_000,))
    trace.write(DAY_S)
    table.take()
    report = report_of(LocalEngine(), table.places, ReportOptions(AnalysisOptions(points=4)), [])
    found = [item for item in report.findings if item.kind in ("partition", "loss-period")]
    times = sorted((item.at_us // 60_000_000 * 60 - START_S, item.kind) for item in found)
    assert times == [(4_800, "partition"), (12_000, "loss-period"), (21_360, "partition")]
    assert sum(item.evidence["lost"] for item in found) == trace.missing
