"""Following growing directories: exactly once, whatever is killed. DEP2P_TEST_SPARK_KILLS says how often (1)."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pyarrow.parquet as pq
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dep2p.spark_analytics.__main__ import main
from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.engines import local
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.ingest.sample import write_sample
from dep2p.spark_analytics.job import JobResult, ReportOptions, run
from dep2p.spark_analytics.table import compaction
from dep2p.spark_analytics.table.places import committed
from dep2p.testing import Scenario, simulate
from dep2p.traces.files import read_events, trace_files
from dep2p.traces.places import open_place
from tests.spark_analytics.edited import write_files

KILLS = int(os.environ.get("DEP2P_TEST_SPARK_KILLS", "1"))
_WAIT_S = 180.0


def figures_of(out: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((out / "summary.json").read_text())
    return found


@pytest.mark.long_except("local")
def test_following_gives_what_the_batch_gives_and_goes_on_where_it_was(engine: Any, tmp_path: Path) -> None:
    simulate(Scenario(nodes=12, publishers=2, messages=10, degree=6, loss=0.02), trace_dir=tmp_path / "traces")
    files = trace_files([tmp_path / "traces"])
    growing = tmp_path / "growing"
    growing.mkdir()
    seen: list[int] = []
    for part in (files[:5], files[5:]):
        for path in part:
            shutil.copy(path, growing / path.name)
        if seen:  # a file that comes late, and is much older than those that were read
            os.utime(growing / part[0].name, (0, time.time() - 20 * 86_400))
        made = follow(
            *(engine, [str(growing)], tmp_path / "out"),
            ReportOptions(title="t"),
            FollowOptions(once=True, files_per_batch=4),
        )
        assert made is not None
        seen.append(made.figures["nodes"])
    assert seen == [5, 12]
    batch = run(LocalEngine(), [str(growing)], tmp_path / "batch")
    assert figures_of(tmp_path / "out") == figures_of(batch.out)


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(60 + 120 * (KILLS + 2))
@pytest.mark.parametrize("name", ["local", "spark"])
def test_killed_in_the_middle_nothing_is_twice_or_missing(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    scenario = Scenario(nodes=6 + 3 * KILLS, publishers=4, messages=20, degree=8, loss=0.02)
    simulate(scenario, trace_dir=tmp_path / "traces")
    out = tmp_path / "out"
    for number in range(KILLS):
        child = _start(tmp_path / "traces", out, name, kill_at=number + 2)
        assert child.wait(_WAIT_S) == -signal.SIGKILL
        assert committed(out) and (out / f"checkpoint/pending/{number + 2}").exists()
    last = follow(
        request.getfixturevalue(f"{name}_engine"),
        [str(tmp_path / "traces")],
        out,
        ReportOptions(),
        FollowOptions(once=True),
    )
    assert last is not None
    # Readers that know no checkpoint see each row once, too: only committed files appear.
    rows = pq.read_table(out / "silver", columns=["node", "seq", "t"]).to_pylist()
    truth = [event for path in trace_files([tmp_path / "traces"]) for event in read_events(path)]
    assert sorted(tuple(row.values()) for row in rows) == sorted((e["node"], e["seq"], e["t"]) for e in truth)
    batch = run(LocalEngine(), [str(tmp_path / "traces")], tmp_path / "batch")
    assert figures_of(out) == figures_of(batch.out)


_KILLED = """
import os, shutil, signal, sys
from dep2p.spark_analytics.__main__ import main
remove = shutil.rmtree
def killing(path, **options):  # both engines remove their scratch directory before the ledger has the batch
    if f".batch={sys.argv[1]}-new-" in str(path):
        os.killpg(0, signal.SIGKILL)
    remove(path, **options)
shutil.rmtree = killing
main(sys.argv[2:])
"""


def _start(traces: Path, out: Path, engine: str, *, kill_at: int) -> "subprocess.Popen[bytes]":
    command = [sys.executable, "-c", _KILLED, str(kill_at), str(traces), "--out", str(out), "--follow", "--once"]
    command += ["--master", "local[1]", "--memory", "1g"] if engine == "spark" else []
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
    return subprocess.Popen(
        [*command, "--files-per-batch", "3"],
        start_new_session=True,  # so that the JVM is killed with it
        env={**environ, "TMPDIR": str(out.parent)},
        stderr=subprocess.DEVNULL,
    )


def test_a_follower_keeps_a_live_page_and_metrics_up_to_date(tmp_path: Path) -> None:
    first, _, *later = write_sample(tmp_path / "all")
    (growing := tmp_path / "growing").mkdir()
    shutil.copy(first, growing)
    seen: list[float] = []

    def on_report(result: JobResult) -> None:
        families = text_string_to_metric_families((result.out / "metrics.prom").read_text())
        seen.extend(family.samples[0].value for family in families if family.name == "dep2p_trace_nodes")
        assert "http-equiv=refresh" in result.report.read_text()
        if not later:
            raise KeyboardInterrupt
        shutil.copy(later.pop(), growing)

    follow(
        LocalEngine(),
        [str(growing)],
        tmp_path / "out",
        ReportOptions(),
        FollowOptions(report_every_s=0),
        on_report=on_report,
    )
    assert seen == [1, 2, 3]


def once(engine: Any, place: object, out: Path, files_per_batch: int = 200) -> JobResult:
    made = follow(engine, [str(place)], out, ReportOptions(), FollowOptions(once=True, files_per_batch=files_per_batch))
    assert made is not None
    return made


@pytest.mark.long
def test_a_file_that_was_empty_is_read_later_and_the_engine_may_change(spark_engine: Any, tmp_path: Path) -> None:
    late = write_sample(traces := tmp_path / "traces")[0]
    whole = late.read_bytes()
    late.write_bytes(b"")
    made = once(spark_engine, traces, tmp_path / "out")
    assert made.figures["nodes"] == 3 and f"Made with Spark {spark_engine.session.version}" in made.report.read_text()
    late.write_bytes(whole)
    made = once(LocalEngine(), traces, tmp_path / "out")
    assert made.figures == analyze(traces).figures and "Made with the local engine" in made.report.read_text()


@pytest.mark.long
def test_a_batch_that_failed_is_written_at_the_next_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sample(traces := tmp_path / "traces")
    with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):
        patch.setattr(local, "put_in_place", Mock(side_effect=OSError("full")))
        once(LocalEngine(), traces, tmp_path / "out", 3)
    assert committed(tmp_path / "out") == []
    assert once(LocalEngine(), traces, tmp_path / "out").figures == analyze(traces).figures


@pytest.mark.long
def test_a_lost_checkpoint_is_rebuilt_from_the_table(tmp_path: Path) -> None:
    late = write_sample(traces := tmp_path / "traces")[0]
    aside = late.rename(tmp_path / "aside")
    once(LocalEngine(), traces, out := tmp_path / "out", 2)
    shutil.rmtree(out / "checkpoint")
    aside.rename(late)
    assert once(LocalEngine(), traces, out).figures == analyze(traces).figures
    assert pq.read_table(out / "silver").num_rows == analyze(traces).figures["events"]


@pytest.mark.long
def test_small_batches_are_merged_while_the_report_stays_right(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "FINISHED_FILES_MAX", 0)
    monkeypatch.setattr(compaction, "FILES_MAX", 0)
    simulate(Scenario(nodes=7, publishers=2, messages=6, degree=4), trace_dir=tmp_path / "all")
    files, out, seen = trace_files([tmp_path / "all"]), tmp_path / "out", []
    (traces := tmp_path / "traces").mkdir()
    shutil.copy(files.pop(), traces)

    def on_report(result: JobResult) -> None:
        assert result.figures["events"] == sum(1 for path in trace_files([traces]) for _ in read_events(path))
        seen.append(len(list(out.glob("silver/*/_survey/*"))))
        if not files:
            raise KeyboardInterrupt
        shutil.copy(files.pop(), traces)

    last = follow(
        LocalEngine(), [str(traces)], out, ReportOptions(), FollowOptions(report_every_s=0), on_report=on_report
    )
    assert seen == [1, 2, 3, 4, 2, 3, 4]
    assert last.figures == analyze(traces).figures


@pytest.mark.long
def test_expired_dates_leave_the_table_and_are_not_read_again(tmp_path: Path) -> None:
    days = {
        f"a-{day + 1}-0.ndjson.zst": [{"v": 1, "kind": "dropped", "node": "a", "seq": 0, "t": t, "count": 1}]
        for day, t in enumerate(range(1_700_000_000 * 10**6, 1_700_300_000 * 10**6, 86_400 * 10**6))
    }
    words = [str(write_files(tmp_path / "traces", days)), "--out", str(tmp_path), "--engine", "local", "-f", "--once"]
    for more, events in ((["--files-per-batch", "1"], 4), (["--keep-days", "1"], 2), ([], 2)):
        assert main([*words, *more]) == 0
        assert figures_of(tmp_path)["events"] == events


@pytest.mark.long
@pytest.mark.real
def test_buckets_are_read_without_jars_and_get_the_report(spark_engine: Any, bucket: str, tmp_path: Path) -> None:
    store, (first, *others) = open_place(bucket), write_sample(tmp_path / "traces")
    for path in others:
        store.write(f"traces/date=2026-01-01/{path.name}", path.read_bytes())
    store.write(f"traces/_collector/{first.name}", first.read_bytes())
    whole = analyze(tmp_path / "traces").figures
    for size in (100, None):
        store.write(f"traces/{first.name}", first.read_bytes()[:size])
        made = once(spark_engine, f"{bucket}/traces", tmp_path / "out")
        assert (made.figures == whole) == (size is None)
    url = bucket.replace("s3:", "s3a:")
    assert main([f"{url}/traces", "--out", str(tmp_path / "batch"), "--upload", f"{url}/report"]) == 0
    assert json.loads(store.read("report/summary.json")) == figures_of(made.out)
    assert b"Made with Spark" in store.read("report/report.html") and store.sizes("report/tables")


@pytest.mark.real
def test_a_bucket_that_is_missing_is_named(bucket: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_sample(tmp_path / "traces")
    words = [str(tmp_path / "traces"), "--out", str(tmp_path / "out"), "--engine", "local", "--upload"]
    assert main([*words, "ftp://x"]) == 2 and not (tmp_path / "out").exists()
    assert main([*words, f"{bucket}-missing"]) == 1 and (tmp_path / "out/report.html").exists()
    assert f"cannot be uploaded to {bucket}-missing" in capsys.readouterr().err
