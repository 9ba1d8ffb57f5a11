"""Both engines give the same tables, however the work is split; the driver gets no more from a longer trace."""

import shutil
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow.parquet as pq
import pytest
from pyspark import cloudpickle

from dep2p.spark_analytics.api import TraceReport, analyze
from dep2p.spark_analytics.engines import compact, merge
from dep2p.spark_analytics.engines import spark as on_spark
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.ingest.sample import write_sample
from dep2p.spark_analytics.ingest.silver import layout
from dep2p.spark_analytics.kernels import delivery_trees, exchange, survey
from dep2p.spark_analytics.launch import run_tasks
from dep2p.spark_analytics.metrics.analysis import analyse
from dep2p.testing import Scenario, simulate
from dep2p.testing.simulator.faults import Churn, Partition
from dep2p.testing.simulator.sweep import run_one
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_apps, write_held_work, write_node
from tests.spark_analytics.edited import read_files, write_files


@pytest.fixture(scope="module")
def traces(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All kinds of events, attackers, a clock that steps, a doubled file and a line that is no event."""
    base = tmp_path_factory.mktemp("engines")
    scenario = Scenario(
        nodes=12,
        messages=30,
        degree=6,
        loss=0.05,
        message_bytes=2_000,
        partition=Partition(2, 6, 0.3),
        churn=Churn(0.1, 0.1, 3.0),
        attack="covert-flash",
        sybils_per_node=0.5,
    )
    simulate(scenario, trace_dir=base / "made")
    write_apps(base / "made", 1)
    write_sample(base / "made")
    write_held_work(base / "made", "broker", "app-1")
    verdicts = [schema.RejectEvent(1, "strict", 0, START_US, b"disputed", "t", "lenient", "validation failed")]
    write_node(base / "made", "strict", verdicts)
    write_node(base / "made", "lenient", [schema.DeliverEvent(1, "lenient", 0, START_US, b"disputed", "t", "author")])
    files = read_files(base / "made")
    name = max(files, key=lambda name: sum(event["kind"] == "duplicate" for event in files[name]))
    for event in files[name][len(files[name]) // 2 :]:
        event["t"] += 5_000_000
    return write_files(base / "traces", files | {f"copy-{name}": [*files[name][:99], {"kind": "odd"}]})


@pytest.fixture(scope="module")
def whole(traces: Path) -> TraceReport:
    report = analyze(traces)
    empty = {name for name, table in report.tables.items() if not len(table)}
    assert empty == {"story", "app_story", "loss_periods"}, "only those of one message or of hours stay empty"
    return report


def assert_same(one: TraceReport, other: TraceReport) -> None:
    assert one.tables.keys() == other.tables.keys()
    for name, table in one.tables.items():
        pd.testing.assert_frame_equal(table, other.tables[name], check_exact=True, obj=name)
    assert one.figures == other.figures and one.findings == other.findings


@pytest.mark.long
def test_splits_and_partitions_change_nothing(traces: Path, whole: TraceReport) -> None:
    assert_same(whole, analyze(traces, engine=LocalEngine(split_bytes=1, partitions=11)))


@pytest.mark.long_except("workers merge")
@pytest.mark.parametrize("merged_here_max", [8, 1], ids=["driver merges", "workers merge"])
def test_spark_finds_the_same_in_few_jobs(
    spark_engine: Any, traces: Path, whole: TraceReport, merged_here_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(on_spark, "MERGED_HERE_MAX", merged_here_max)
    monkeypatch.setattr(exchange, "PIECE_ROWS_MAX", 100 * merged_here_max)
    context = spark_engine.session.sparkContext
    context.setJobGroup(group := f"report-{merged_here_max}", "")
    assert_same(whole, analyze(traces, engine=spark_engine))
    assert 0 < len(context.statusTracker().getJobIdsForGroup(group)) <= (6 if merged_here_max > 1 else 8)


@pytest.mark.long
def test_samples_are_bounded_and_the_same_however_they_are_merged(
    traces: Path, whole: TraceReport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery_trees, "SPREAD_ROWS_MAX", 7)
    few = analyze(traces)
    assert few.figures == whole.figures and few.tables["spread"].equals(whole.tables["spread"].head(7))
    monkeypatch.setattr(survey, "COPIES_MAX", 700)
    monkeypatch.setattr(survey, "READINGS_MAX", 1)
    assert_same(analyze(traces), analyze(traces, engine=LocalEngine(split_bytes=30_000, partitions=3)))


def test_silver_without_surveys_and_newer_columns_is_still_read(
    traces: Path, whole: TraceReport, tmp_path: Path
) -> None:
    LocalEngine().compact([str(traces)], str(tmp_path))
    shutil.rmtree(tmp_path / "_survey")
    for path in tmp_path.glob("part=mesh/*/*"):
        pq.write_table(pq.ParquetFile(path).read().drop_columns("of_mesh"), path)
    tables = analyse(LocalEngine(), str(tmp_path)).tables
    assert [name for name, table in tables.items() if not table.equals(whole.tables[name])] == ["addresses"]


def test_a_stored_survey_that_is_cut_is_made_again(traces: Path, whole: TraceReport, tmp_path: Path) -> None:
    LocalEngine(split_bytes=30_000).compact([str(traces)], str(tmp_path))
    empty, halved, *_ = tmp_path.glob("_survey/*")
    for path, size_bytes in ((empty, 0), (halved, halved.stat().st_size // 2)):
        path.write_bytes(path.read_bytes()[:size_bytes])
    tables = analyse(LocalEngine(), str(tmp_path)).tables
    assert all(table.equals(whole.tables[name]) for name, table in tables.items())


def test_shuffle_partitions_may_be_auto_as_on_databricks(spark_engine, tmp_path, monkeypatch):
    settings = type(spark_engine.session.conf)
    get = settings.get

    def get_auto(self, key, *default):
        return "auto" if key == "spark.sql.shuffle.partitions" else get(self, key, *default)

    monkeypatch.setattr(settings, "get", get_auto)  # Apache Spark itself refuses that value
    write_sample(tmp_path / "in")
    spark_engine.compact([str(tmp_path / "in")], silver := str(tmp_path / "silver"))
    assert analyse(spark_engine, silver).tables["spread"].equals(analyse(LocalEngine(), silver).tables["spread"])


def test_other_columns_or_bounds_of_a_survey_come_with_another_name_of_its_file(tmp_path: Path) -> None:
    write_sample(tmp_path / "in")
    LocalEngine().compact([str(tmp_path / "in")], str(tmp_path / "silver"))
    (path,) = tmp_path.glob("silver/_survey/*")
    form = [
        (name, table.column_names, sorted((table.schema.metadata or {}).items()))
        for name, table in exchange.read_tables(str(path)).items()
    ]
    assert (path.suffixes[0], zlib.crc32(repr(form).encode())) == (".9", 1410017186), "see `SURVEY_VERSION`"


@pytest.mark.long
def test_a_sweep_on_spark_has_the_hashes_of_its_runs_one_by_one(spark: Any) -> None:
    scenarios = [Scenario(nodes=10, messages=4, loss=0.05, seed=seed) for seed in range(4)]
    assert run_tasks(run_one, scenarios, "local[2]", print) == [run_one(scenario) for scenario in scenarios]


@pytest.mark.long
def test_spark_needs_no_file_that_it_listed(spark_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    removed, listed = write_sample(tmp_path)[-1], on_spark.raw_files
    monkeypatch.setattr(on_spark, "raw_files", lambda *given: (listed(*given), removed.unlink())[0])
    made = analyze(tmp_path, engine=spark_engine)
    assert made.figures["topics"] == analyze(tmp_path).figures["topics"]
    assert [item.subject for item in made.findings if item.kind == "unreadable"] == [str(removed)]


def test_workers_write_and_merge_files_without_dep2p(monkeypatch):
    monkeypatch.setattr("dep2p.spark_analytics.engines.spark.TraceSource", lambda session: None)
    SparkEngine(None)
    shipped = cloudpickle.dumps([compact.writer(layout(), "a"), compact.finisher("a", "b", set()), merge.merge_files])
    code = "import pickle, sys; sys.modules['dep2p'] = None; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", code], input=shipped, check=True, timeout=100)
