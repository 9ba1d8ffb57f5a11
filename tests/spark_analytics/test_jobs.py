"""The job as a program: its engine, its lock, its end by a signal or a full disk, its options."""

import inspect
import json
import os
import resource
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dep2p.cli.commands.trace.reports import analyze
from dep2p.spark_analytics import job
from dep2p.spark_analytics.__main__ import main, parser
from dep2p.spark_analytics.ingest.sample import write_sample
from dep2p.spark_analytics.launch import engine_name, launch
from dep2p.spark_analytics.output import claimed
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest, EngineName


@pytest.fixture
def asked(tmp_path: Path) -> AnalysisRequest:
    write_sample(tmp_path / "in")
    return AnalysisRequest(places=[str(tmp_path / "in")], out=tmp_path / "out")


def contents(out: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_file() and path.read_bytes() for path in out.rglob("*")}


def without_spark(*words: object, file_bytes_max: int = resource.RLIM_INFINITY) -> "subprocess.CompletedProcess[str]":
    code = f"import resource, sys; resource.setrlimit(resource.RLIMIT_FSIZE, ({file_bytes_max},) * 2)\n"
    code += "sys.modules['pyspark'] = None\nfrom dep2p.cli.main import main\nsys.exit(main())"
    return subprocess.run([sys.executable, "-B", "-c", code, "trace", *map(str, words)], capture_output=True, text=True)


@pytest.mark.long
def test_small_traces_need_no_spark_and_a_full_disk_keeps_the_earlier_report(asked: AnalysisRequest) -> None:
    words = ("analyze", *asked.places, "--out", asked.out)
    done = without_spark(*words, "--json", "--fail-on", "latency_p99_ms>20")
    assert done.returncode == 1 and "topics/news/latency_ms/p99 is 29.952 > 20" in done.stderr
    assert json.loads(done.stdout)["engine"] == "local"
    before = contents(asked.out)
    for room in (2_000, (asked.out / "report.html").stat().st_size // 10 * 9):  # in silver, and in the last file
        done = without_spark(*words, "--settle", "1", file_bytes_max=room)
        assert done.returncode == 1 and "D7011" in done.stderr and "File too large" in done.stderr
        assert "Traceback" not in done.stderr and contents(asked.out) == before
    assert "expected at 3 nodes, lost at 0" in without_spark("why", "bWVzc2FnZS0x", *asked.places).stdout


@pytest.mark.long_except("writing")
@pytest.mark.parametrize("step", ["compacting", "finding", "writing"])
def test_sigterm_leaves_nothing_behind_and_is_named(asked: AnalysisRequest, step: str) -> None:
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(AnalysisError, match="SIGTERM"):
        launch(asked, lambda text: signal.raise_signal(signal.SIGTERM) if text.startswith(step) else None, print)
    assert not asked.out.exists() and signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_during_a_call_of_spark_prints_no_traceback(asked: AnalysisRequest, number: int) -> None:
    code = f"""
import os, signal, sys, threading, time
from pathlib import Path
from dep2p.spark_analytics.launch import as_job, open_engine
from dep2p.spark_analytics.request import AnalysisRequest, AnalysisError

def interrupt():
    while not os.path.exists({str(asked.out)!r}):
        time.sleep(0.05)
    os.kill(os.getpid(), {int(number)})

signal.signal(signal.SIGINT, signal.default_int_handler)
request = AnalysisRequest(places={asked.places!r}, engine="spark")
threading.Thread(target=interrupt, daemon=True).start()
try:
    with as_job(request), open_engine(request, print) as engine:
        rows = engine.session.sparkContext.parallelize([1], 1)
        rows.map(lambda _: Path({str(asked.out)!r}).touch() or time.sleep(300)).collect()
except (AnalysisError, KeyboardInterrupt):
    sys.exit(7)
"""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_GATEWAY")}
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environ)
    assert done.returncode == 7 and "Traceback" not in done.stderr and "ERROR" not in done.stderr, done.stderr


def test_a_pipeline_names_a_missing_directory_before_it_starts_spark(asked: AnalysisRequest) -> None:
    done = without_spark("pipeline", asked.out.with_name("typo"), "--out", asked.out)
    assert done.returncode and "typo" in done.stderr and "Spark" not in done.stderr and not asked.out.exists()


@pytest.mark.parametrize("field", ["places", "out", "silver", "title"])
def test_a_name_that_is_not_utf_8_is_refused(asked: AnalysisRequest, field: str) -> None:
    name = os.fsdecode(b"caf\xe9")
    with pytest.raises(AnalysisError, match=r"caf\\udce9' is not valid UTF-8"):
        replace(asked, **{field: [name] if field == "places" else name})


def test_a_second_job_on_one_directory_is_refused_and_touches_nothing(asked: AnalysisRequest) -> None:
    with claimed(asked.out):
        (asked.out / ".compacted-new-1").mkdir()
        before = contents(asked.out)
        with pytest.raises(AnalysisError, match=f"process {os.getpid()}"):
            launch(asked, print, print)
        assert contents(asked.out) == before
    assert main([*asked.places, "--out", str(asked.out), "--engine", "local"]) == 0
    assert not list(asked.out.glob(".*"))


def test_the_engine_follows_size_options_and_checkpoint(
    asked: AnalysisRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    (asked.out / "checkpoint/offsets").mkdir(parents=True)
    assert engine_name(asked) == "local"
    for other in (replace(asked, master="local[1]"), replace(asked, silver="s3a://b"), replace(asked, follow=True)):
        assert engine_name(other) == "spark"
    monkeypatch.setattr(job, "SMALL_BYTES_MAX", 10)
    assert (engine_name(asked), engine_name(replace(asked, engine=EngineName.LOCAL))) == ("spark", "local")


def test_spark_submit_has_each_option_of_the_command_line() -> None:
    assert vars(parser().parse_args(["x"])).keys() - {"json"} == inspect.signature(analyze).parameters.keys() - {"run"}
