"""``dep2p trace``: what needs no Spark."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest


@pytest.fixture
def traces(cli: Callable[..., Any], tmp_path: Path) -> Path:
    done = cli(
        "simulate",
        "--nodes",
        "6",
        "--publishers",
        "1",
        "--messages",
        "2",
        "--degree",
        "4",
        "--trace",
        str(tmp_path / "t"),
    )
    assert done.code == 0
    return tmp_path / "t"


def test_cat_shows_events_and_json_gives_them_as_they_are(cli: Callable[..., Any], traces: Path) -> None:
    lines = cli("trace", "cat", str(traces), "--kind", "publish").out.splitlines()
    assert len(lines) == 2 and all("publish" in line and "topic=simulation" in line for line in lines)
    events = [json.loads(line) for line in cli("trace", "cat", str(traces), "--json").out.splitlines()]
    assert sum(event["kind"] == "publish" for event in events) == 2
    node = events[0]["node"]
    one = [json.loads(line) for line in cli("trace", "cat", str(traces), "--json", "--node", node).out.splitlines()]
    assert one == [event for event in events if event["node"] == node]


def test_cat_reports_damage_and_of_unknown_kinds(cli: Callable[..., Any], traces: Path) -> None:
    path = next(traces.rglob("*.zst"))
    path.write_bytes(path.read_bytes()[:-3])
    assert "is truncated" in cli("trace", "cat", str(path)).err
    wrong = cli("trace", "cat", str(path), "--kind", "telepathy")
    assert wrong.code == 2 and "telepathy" in wrong.err and "publish" in wrong.err
    assert "D7001" in cli("trace", "cat", str(traces / "none")).err


def test_options_of_analyze_that_would_do_nothing_are_refused(cli: Callable[..., Any], traces: Path) -> None:
    for options, word in (
        (("--engine", "local", "--master", "local[2]"), "--master needs Spark"),
        (("--since", "yesterday"), "give seconds"),
        (("--fail-on", "latency_p99_ms"), "is not a rule"),
        (("--fail-on", "latency_p99_ms>+5%"), "two reports"),
        (("--once",), "--follow"),
        (("--follow", "--silver", "x"), "--silver cannot be used with --follow"),
        (("--follow", "--remote", "sc://127.0.0.1:1"), "--master"),
        (("--conf", "spark.executor.memory"), "spark.KEY=VALUE"),
        (("--conf", "executor.memory=4g"), "spark.KEY=VALUE"),
        (("--conf", "spark.master=local"), "--master URL"),
    ):
        wrong = cli("trace", "analyze", str(traces), *options)
        assert wrong.code == 2 and word in wrong.err and "D1001" in wrong.err


def test_import_takes_libp2ps_json(cli: Callable[..., Any], tmp_path: Path) -> None:
    line = {"type": 9, "peerID": "ACQ=", "timestamp": 1_700_000_000_000_000_000, "join": {"topic": "news"}}
    (tmp_path / "trace.json").write_text(json.dumps(line) + "\n")
    done = cli("trace", "import", str(tmp_path / "trace.json"), "--out", str(tmp_path / "out"), "--json")
    assert done.json["events"] == 1 and done.json["nodes"] == 1
    (tmp_path / "other").write_text('{"a": 1}\n')
    assert "D7003" in cli("trace", "import", str(tmp_path / "other"), "--out", str(tmp_path / "out")).err


def test_compare_says_what_got_worse(cli: Callable[..., Any], tmp_path: Path) -> None:
    def summary(name: str, reliability: float, p99: float) -> str:
        figures = {
            "schema": 1,
            "topics": [{"topic": "news", "messages": 10, "reliability": reliability, "latency_ms": {"p99": p99}}],
            "queues": [{"namespace": "", "queue": "jobs", "channel": "mail", "finished": 5}],
        }
        (tmp_path / name).mkdir()
        (tmp_path / name / "summary.json").write_text(json.dumps(figures))
        return str(tmp_path / name)

    before, after = summary("a", 1.0, 100.0), summary("b", 0.99, 80.0)
    text = cli("trace", "compare", before, after).out
    assert "worse" in text and "topics/news/reliability" in text and "-1.0%" in text
    assert "better" in text and "-20.0%" in text
    changes = cli("trace", "compare", before, after, "--json").json["changes"]
    assert [change["verdict"] for change in changes] == ["worse", "better"]
    assert "no figure changed" in cli("trace", "compare", before, before).out
    (tmp_path / "none").mkdir()
    missing = cli("trace", "compare", before, str(tmp_path / "none"))
    assert missing.code == 4 and "summary.json" in missing.err and "D7001" in missing.err


def test_options_that_do_not_go_together(cli: Callable[..., Any], tmp_path: Path) -> None:
    assert cli("trace", "analyze", str(tmp_path), "--once").code == 2


def test_series_of_runs_are_compared_with_a_margin_and_gate_ci(cli: Callable[..., Any], tmp_path: Path) -> None:
    for side, values in {"main": (98, 100, 102), "slower": (128, 130, 132), "noisy": (70, 130, 190)}.items():
        for p99 in values:
            (place := tmp_path / side / str(p99)).mkdir(parents=True)
            (place / "summary.json").write_text(json.dumps({"topics": [{"topic": "t", "latency_ms": {"p99": p99}}]}))

    def compared(side: str, *options: str) -> Any:
        return cli("trace", "compare", str(tmp_path / "main"), str(tmp_path / side), *options)

    assert "+30.0% ± 4.5%" in compared("slower").out  # 2.776 · √(4/3 + 4/3)
    assert "unsure" in compared("noisy").out
    for side, rule, code in (
        ("slower", "latency_p99_ms>+10%", 1),
        ("slower", "latency_p99_ms>+40%", 0),
        ("noisy", "latency_p99_ms>+10%", 0),
        ("noisy", "topics/t/latency_ms/p99>=130", 1),
        ("noisy", "latency_p99_ms>130", 0),
        ("noisy", "latency_p98_ms>1", 2),
    ):
        assert compared(side, "--fail-on", rule).code == code, (side, rule)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("start --all somewhere", "dep2p trace collect somewhere"),
        ("start --all --roll inf", "--roll"),
        ("start --all --sample 0", "--sample"),
        ("stop --realm team", "needs --all"),
        ("collect somewhere --every 0", "--every"),
        ("collect somewhere --keep 0", "--keep"),
    ],
)
def test_wrong_options_for_all_members_are_refused_before_any_call(cli, words, advice):
    done = cli("trace", *words.split())
    assert "D1001" in done.err and advice in done.err


@pytest.mark.parametrize(("keep", "warns"), [("7", True), ("7s", False), ("7d", False), ("3600", False)])
def test_a_retention_that_looks_like_days_but_is_seconds_gets_a_warning(cli, tmp_path, keep, warns):
    assert ("for days, write 7d" in cli("trace", "collect", str(tmp_path), "--once", "--keep", keep).err) == warns


@pytest.mark.parametrize(("command", "has_spark"), [("pipeline", True), ("analyze", False)])
def test_a_missing_library_advises_the_extra_that_can_run_the_command(cli, tmp_path, monkeypatch, command, has_spark):
    monkeypatch.setitem(sys.modules, "dep2p.spark_analytics.launch", None)
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")
    done = cli("trace", command, str(tmp_path), "--out", str(tmp_path / "out"))
    assert "D7002" in done.err and ("pyspark" in done.err) == has_spark
