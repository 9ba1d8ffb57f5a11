"""Where things come from and go to: strange names, and places that hold what is somebody else's."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.spark import raw_files, write_silver
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.ingest.silver import pattern_of
from dep2p.spark_analytics.job import ReportOptions, run
from dep2p.spark_analytics.output import check_out
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table.places import batch_place, committed
from dep2p.testing import Scenario, simulate
from tests.spark_analytics.followed import one_round

STRANGE = "a b ü 日本 100%25 [x] {a,b} *? #&'\\"


@pytest.fixture(scope="module")
def traces(tmp_path_factory: pytest.TempPathFactory) -> Path:
    base = tmp_path_factory.mktemp("places") / STRANGE
    simulate(Scenario(nodes=6, publishers=1, messages=4, degree=4), trace_dir=base / "traces")
    return base / "traces"


def _follow(engine: Any, traces: Path, out: Path) -> Any:
    return follow(engine, [str(traces)], out, ReportOptions(title="t"), FollowOptions(once=True))


@pytest.mark.long_except("local")
def test_names_are_taken_as_they_are_and_a_report_leaves_a_streams_silver_alone(
    engine: Any, traces: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Hadoop can do names with colons, and names that look like patterns, but not both in one path.
    monkeypatch.chdir(tmp_path)
    out = Path("c:d/ü 100%25 #&'")
    followed = _follow(engine, traces, out)
    assert followed is not None and followed.figures["nodes"] == 6
    made = run(engine, [str(traces)], out)
    assert made.figures == followed.figures
    assert json.loads((out / "summary.json").read_text())["nodes"] == 6
    assert committed(out) and all(Path(batch_place(out, number)).is_dir() for number in committed(out))


def test_what_is_no_silver_is_not_written_over(spark: Any, traces: Path, tmp_path: Path) -> None:
    for place in (tmp_path / "theirs", tmp_path / "deep/in"):
        place.mkdir(parents=True)
        (place / "notes.txt").write_text("precious")
    (tmp_path / "file").write_text("precious")
    files = raw_files(spark, [str(traces)])
    for name in ("theirs", "deep", "file"):
        with pytest.raises(FileExistsError, match=rf"{name}.*silver"):
            write_silver(files, str(tmp_path / name))
        with pytest.raises(FileExistsError, match=rf"{name}.*silver"):
            LocalEngine().compact([str(traces)], str(tmp_path / name))
    for name in ("theirs", "deep"):
        with pytest.raises(FileExistsError, match=rf"{name}.*silver.*notes.txt"):
            write_silver(files, (tmp_path / name).as_uri())
    assert len(list(tmp_path.rglob("*"))) == 6, "all is there, and nothing else"


def test_silver_that_a_stream_made_and_that_is_gone_is_said(traces: Path, tmp_path: Path) -> None:
    one_round(traces, tmp_path, files_per_batch=3)
    (day,) = committed(tmp_path)
    shutil.rmtree(batch_place(tmp_path, day))
    with pytest.raises(InputError, match=rf"batch={day} is gone.*remove .*checkpoint and .*silver to read"):
        _follow(LocalEngine(), traces, tmp_path)


@pytest.mark.long
def test_a_table_behind_a_url_is_replaced_only_by_a_whole_one(spark, traces: Path, tmp_path: Path) -> None:
    def fail(batches):
        raise OSError("the store is gone")

    files, silver = raw_files(spark, [str(traces)]), tmp_path / "silver"
    LocalEngine().compact([str(traces)], str(silver))
    old = set(silver.rglob("*.parquet"))
    with pytest.raises(Exception, match="the store is gone"):
        write_silver(files._replace(fetch=fail), silver.as_uri())
    assert set(silver.rglob("*.parquet")) == old
    write_silver(files, silver.as_uri())
    new = set(silver.rglob("*.parquet"))
    assert not new & old and {path.parent for path in new} == {path.parent for path in old}


def test_a_report_goes_to_a_directory_of_this_machine() -> None:
    for url in ("s3a://bucket/report", "file:///tmp/report", "hdfs://x/y"):
        with pytest.raises(InputError, match="a directory of this machine"):
            check_out(Path(url))
    for path in ("report", "/tmp/a:b", "c:d/e"):
        check_out(Path(path))


def test_patterns_are_for_urls_only() -> None:
    assert pattern_of("s3a://bucket/date=2026-*/{a,b}") == "s3a://bucket/date=2026-*/{a,b}"
    assert pattern_of("/a/[x]*") == r"file:/a/\[x\]\*"
