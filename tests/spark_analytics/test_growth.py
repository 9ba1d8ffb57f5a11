"""Neither an attacker nor a long past makes a report grow without a bound."""

import shutil
import tracemalloc
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pandas as pd
import pytest

from bench.spark.topic_memory import PATTERN, write_trace
from dep2p.spark_analytics import job
from dep2p.spark_analytics.__main__ import main
from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.kernels import scope
from dep2p.spark_analytics.kernels.intervals import overlapping
from dep2p.spark_analytics.kernels.stages import SilverSplit
from dep2p.spark_analytics.metrics import due_table
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions, RunningSurvey, analyse
from dep2p.spark_analytics.metrics.selection import TraceSelection
from dep2p.spark_analytics.metrics.summary import summary
from dep2p.spark_analytics.table.catalog import catalog_of
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_node

HOUR_US = 3_600_000_000


@pytest.mark.long
def test_invented_peers_and_topics_fill_no_table_beyond_the_bound(engine: Any, tmp_path: Path) -> None:
    for node in "abc":
        events: list[schema.TraceEvent] = [schema.JoinEvent(1, node, 0, START_US, "t")]
        for number in range(600):
            t, peer = START_US + 1_000 * number, f"peer {number}"
            events += [
                schema.GraftEvent(1, node, 0, t, peer, "t"),
                schema.RecvRpcEvent(1, node, 0, t, peer, grafts=["t"]),
                schema.DeliverEvent(1, node, 0, t, b"%d" % (number % 50), f"topic {number}", peer),
            ]
        write_node(tmp_path / "traces", node, events)
    options, reports = ReportOptions(AnalysisOptions(rows_max=100)), []
    for each in (engine, LocalEngine(split_bytes=1, partitions=3)):
        each.compact([str(tmp_path / "traces")], str(tmp_path / "silver"))
        reports.append(report_of(each, str(tmp_path / "silver"), options, []))
    whole, split = reports
    (cut,) = [item for item in whole.findings if item.kind == "tables-cut"]
    assert all(name in cut.text for name in ("changes", "control", "copies", "names"))
    assert max(map(len, whole.tables.values())) <= 200 and "are truncated at 100 rows" in whole.html()
    assert {*whole.tables["runs"]["node"]} == {*"abc"} and not len(whole.tables["suspects"])
    for name, table in whole.tables.items():
        pd.testing.assert_frame_equal(table, split.tables[name], obj=name)


def _with_peak_bytes(place: Path) -> tuple[Any, int]:
    LocalEngine().compact([str(place / "traces")], str(place / "silver"))
    tracemalloc.start()
    try:
        found = analyse(LocalEngine(), str(place / "silver"), AnalysisOptions(groups=[PATTERN], points=1))
        return found, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_does_not_follow_topics_times_subscriptions(tmp_path: Path) -> None:
    write_trace(tmp_path / "traces", 2_000, 2_000, 500)
    found, peak_bytes = _with_peak_bytes(tmp_path)
    assert peak_bytes < 20e6 and found.tables["topic_sums"]["reached"].sum() == 2_000
    assert len(catalog_of(LocalEngine(), [str(tmp_path / "silver")], AnalysisOptions()).due) <= 3_000


def test_memory_does_not_follow_meshes_times_reconnections(tmp_path: Path) -> None:
    events: list[schema.TraceEvent] = []
    for number in range(700):
        t = START_US + 10 * number
        events += [schema.GraftEvent(1, "a", 0, t, "b", f"t{number}"), schema.RemovePeerEvent(1, "a", 0, t + 5, "b")]
    write_node(tmp_path / "traces", "a", events)
    found, peak_bytes = _with_peak_bytes(tmp_path)
    assert peak_bytes < 20e6 and found.tables["mesh_sessions"].eval("end - begin").tolist() == [5] * 700


@pytest.mark.parametrize(("topics", "csv"), [(600, False), (30, True)])
def test_the_table_due_has_each_span_for_each_topic(tmp_path, monkeypatch, topics, csv):
    monkeypatch.setattr(due_table, "BATCH_ROWS", 2_000)
    write_trace(tmp_path / "traces", topics, topics, 200)
    LocalEngine().compact([str(tmp_path / "traces")], str(tmp_path / "silver"))
    report = report_of(LocalEngine(), str(tmp_path / "silver"), ReportOptions(AnalysisOptions(groups=[PATTERN])), [])
    with patch.object(due_table.DueTable, "whole", side_effect=AssertionError("the product is in memory")):
        report.write(tmp_path / "out", csv=csv)
    due = dict(report.tables)["due"]
    assert due.groupby("topic")["begin"].nunique().tolist() == [len(report.tables["reader_spans"])] * (topics + 1)
    pd.testing.assert_frame_equal(pd.read_parquet(tmp_path / "out/tables/due.parquet"), due)
    if csv:
        pd.testing.assert_frame_equal(pd.read_csv(tmp_path / "out/tables/due.csv"), due)


def test_the_figures_of_a_topic_take_a_few_kilobytes_to_compute_and_write(tmp_path):
    write_trace(tmp_path / "traces", 600, 600, 1)
    report = analyze(tmp_path / "traces")
    for work in (lambda: summary(report.analysis), lambda: report.write(tmp_path / "out")):
        tracemalloc.start()
        try:
            work()
            assert tracemalloc.get_traced_memory()[1] < 600 * 5_000
        finally:
            tracemalloc.stop()


def test_a_join_of_intervals_finds_each_overlap_once() -> None:
    key, begin, length = np.random.default_rng(1).integers(-4, 5, (3, 2, 80))
    end = begin + abs(length)
    wanted = (key[0, :, None] == key[1]) & (begin[0, :, None] <= end[1]) & (end[0, :, None] >= begin[1])
    found = overlapping(*zip(key, begin, end, strict=True))
    assert sorted(np.transpose(found).tolist()) == np.argwhere(wanted).tolist()


def _write_hour(place: Path, hour: int) -> str:
    """Silver of a publisher and two subscribers, one of whose clocks is two hours behind."""
    for node, ahead_us in (("a", 0), ("b", 0), ("c", -2 * HOUR_US)):
        begin = START_US + hour * HOUR_US + ahead_us
        events: list[schema.TraceEvent] = [schema.JoinEvent(1, node, 0, begin, "t")]
        for number in range(20):
            t, msg = begin + (number + 1) * 1_000_000, b"%d %d" % (hour, number)
            if node == "a":
                events.append(schema.PublishEvent(1, node, 0, t, msg, "t"))
            else:
                events.append(schema.DeliverEvent(1, node, 0, t + 9_000, msg, "t", "a"))
                events.append(schema.ClockEvent(1, node, 0, t, peer="a", offset_us=-ahead_us, error_us=500))
        write_node(place / "traces", node, events)
    LocalEngine(split_bytes=1).compact([str(place / "traces")], str(place / "silver"))
    return str(place / "silver")


@pytest.mark.long
def test_a_report_of_the_last_minutes_reads_no_more_as_the_past_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hours = [_write_hour(tmp_path / str(hour), hour) for hour in range(5)]
    for place in hours:
        shutil.rmtree(f"{place}/_survey")  # so that the first pass counts, too
    silver: list[str] = []
    rows_read, read = Counter[int](), SilverSplit.read

    def counted(split: SilverSplit, part: str, *arguments: Any) -> Any:
        rows = read(split, part, *arguments)
        rows_read[len(silver)] += len(rows) * (part == "messages")
        return rows

    monkeypatch.setattr(SilverSplit, "read", counted)
    options, survey, found = AnalysisOptions(selection=TraceSelection(since=-60)), RunningSurvey(), []
    for place in hours:
        silver.append(place)
        found.append(analyse(LocalEngine(), silver, options, earlier=survey))
    assert rows_read[3] == rows_read[4] == rows_read[5]
    assert found[-1].tables["topic_sums"]["delivered"].sum() == 40
    monkeypatch.setattr(scope, "SPREAD_US_MAX", 100 * HOUR_US)
    for name, table in analyse(LocalEngine(), silver, options).tables.items():
        pd.testing.assert_frame_equal(table, found[-1].tables[name], obj=name)


def test_a_follower_hands_its_bound_and_its_survey_to_the_analysis(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write_hour(tmp_path, 0)
    watched = Mock(wraps=analyse)
    monkeypatch.setattr(job, "analyse", watched)
    monkeypatch.delenv("MASTER", raising=False)
    words = [str(tmp_path / "traces"), "--out", str(tmp_path / "out"), "--engine", "local", "--follow", "--once"]
    assert main([*words, "--rows-max", "5"]) == 2
    assert main([*words, "--rows-max", "123456"]) == 0
    _, _, options, _, survey = watched.call_args.args
    assert options.rows_max == 123_456 and isinstance(survey, RunningSurvey)
