"""A cluster for real: a standalone master and two workers on loopback run the same job."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.spark.cluster import standalone_cluster
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import run
from dep2p.testing import Scenario, simulate
from tests.spark_analytics.days_trace import write_days

pytestmark = pytest.mark.real


@pytest.fixture
def master(tmp_path: Path) -> Iterator[str]:
    with standalone_cluster(tmp_path) as url:
        yield url


@pytest.mark.timeout(600)
@pytest.mark.long
def test_two_workers_find_what_one_process_finds(master: str, tmp_path: Path) -> None:
    simulate(Scenario(nodes=15, publishers=3, messages=12, degree=6, loss=0.02), trace_dir=tmp_path / "traces")
    here = run(LocalEngine(), [str(tmp_path / "traces")], tmp_path / "here")
    places = [str(tmp_path / "traces"), "--out", str(tmp_path / "there")]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
    theirs = tmp_path / "their python"
    theirs.write_text(f'#!/bin/sh\n: > "{tmp_path}/used"\nexec "{sys.executable}" "$@"\n')
    theirs.chmod(0o755)
    environ["PYSPARK_PYTHON"] = str(theirs)
    done = subprocess.run(
        [sys.executable, "-m", "dep2p.spark_analytics", *places, "--master", master, "--memory", "1g"],
        env=environ,
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert (tmp_path / "there/summary.json").read_text() == (here.out / "summary.json").read_text()
    ran = [log.read_text(errors="replace") for log in sorted(tmp_path.glob("worker*.log"))]
    assert all("Asked to launch executor" in text for text in ran), "both workers took part"
    assert (tmp_path / "used").exists(), "workers may have their Python elsewhere"


@pytest.mark.long
@pytest.mark.needs(os.geteuid() == 0, reason="a mount namespace needs root")
def test_a_pipeline_whose_workers_do_not_share_its_directory_says_so(tmp_path: Path) -> None:
    write_days(tmp_path / "traces", 1)
    (out := tmp_path / "out").mkdir()
    with_own_disk = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(out)]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
    with standalone_cluster(tmp_path, with_own_disk) as master:
        words = ["trace", "pipeline", tmp_path / "traces", "--once", "--out", out, "--master", master, "--memory", "1g"]
        done = subprocess.run([sys.executable, "-m", "dep2p", *words], env=environ, capture_output=True, text=True)
    assert done.returncode == 1 and f"do not share {out}" in done.stderr, done.stderr
    assert "put --out on" in done.stderr and "Traceb" not in done.stderr and "--memory" not in done.stderr


_ONE_DAY = """
import json, sys
from dep2p.spark_analytics.dataframes import create_views
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session
from tests.spark_analytics.days_trace import files_read

master, table = sys.argv[1:]
conf = {"spark.cores.max": "2", "spark.scheduler.minRegisteredResourcesRatio": "1"}
spark = open_session(SparkOptions(master, memory="1g", shuffle_partitions=2, conf=conf))
create_views(spark, table)
day = spark.sql("SELECT node_name, count(*) FROM events WHERE date = '2020-01-15' GROUP BY node_name")
print(json.dumps({"rows": dict(day.collect()), "files": files_read(day)}))
close_session(spark)
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_query_for_one_day_of_thirty_reads_only_that_day(master: str, tmp_path: Path) -> None:
    table = tmp_path / "table"
    LocalEngine().compact([str(write_days(tmp_path / "traces", 30))], str(table))
    files, of_the_day = set(table.glob("part=*/*/*")), set(table.glob("part=*/date=2020-01-15/*"))
    assert len({path.parent.name for path in files}) == 30
    for path in files - of_the_day:  # a driver or a worker that opens one of these fails
        path.write_bytes(b"not Parquet" * 100)
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
    command = [sys.executable, "-c", _ONE_DAY, master, str(table)]
    done = subprocess.run(
        command, env=environ, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=700, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert json.loads(done.stdout) == {"rows": {"ann": 8, "bob": 2, "cat": 1}, "files": len(of_the_day)}
    assert all("Asked to launch executor" in log.read_text(errors="replace") for log in tmp_path.glob("worker*.log"))
