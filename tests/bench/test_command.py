"""The benchmark command, with processes that measure for milliseconds only: its output, not speed."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import cast

import pytest

from bench.__main__ import BENCHES, main
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.network.lab import why_not

_ROOT = Path(__file__).parents[2]
_TIMEOUT_S = 400
_FIGURES = {"value", "peer_value", "ratio"}
_ALWAYS = {"name", "unit", "peer", *_FIGURES}
_DETAILS = {"p50_ms", "p99_ms", "cpu_us", "fsyncs", "target", "is_reached", "grown_mb", "site_kb", "hub_kb", "readings"}
_DETAILS |= {"sent_per_s", "sent_bytes", "writes", "connections", "signature_checks", "cpu_ms", "receiver_peak_mb"}
_MAY_BE_ZERO = ("memory/peer",)
"""Two peers can fit in memory that the process had already."""
_REALM_PUBLISHES = ("first-publish", "mesh", "publish", "first-reliable-publish", "reliable-publish")
_REALM_EVENTS = ("start", "leave", "join", "idle-hour", *_REALM_PUBLISHES)

NAMES = {
    "apps": {
        f"apps/{way}/{work}"
        for way in ("daemon", "embedded", "sync")
        for work in (*(f"{call}/{n}" for call in ("request", "suspending", "any") for n in (1, 64)), "publish", "queue")
    }
    | {"apps/daemon/batch"}
    | {f"apps/readings/{work}" for work in ("burst", "typed", "gateway", "awaited", "devices", "readers", "nodes")},
    "bodies": {
        f"bodies/{way}/{body}/{work}"
        for way in ("daemon", "embedded", "sync")
        for body in ("10kB", "typed")
        for work in ("request/1", "request/64", "publish")
    },
    "log": {f"log/{work}/{tasks}" for work in ("captured", "accepted") for tasks in (1, 64)}
    | {f"log/captured/{tasks}/synced" for tasks in (1, 64)}
    | {"log/subscriber/64", "log/subscriber/ten"}
    | {
        "log/answer",
        "log/fleet/64",
        "log/quiet-topics",
        "log/mqtt-captured",
        "log/backlog-memory",
        "log/backlog-start",
        "log/lost",
        "log/absent/20/first-hour",
        "log/absent/20/later",
    },
    "hub": {f"hub/{each}" for each in ("readings", "written", "stored", "growth", "copy", "replay", "busy-receipt")}
    | {f"hub/busy-receipt/{each}" for each in ("copy", "replay", "rebuild")}
    | {f"hub/growth/{each}" for each in ("start", "memory", "rare")},
    "subjects": {"subjects/10"},
    "last-values": {
        f"last-values/{case}" for case in ("batch", "single", "retained-batch", "retained-single", "retained-kept")
    },
    "request": {"request/1", "request/1/tcp", "request/64"},
    "local": {"local/request/1", "local/request/64", "local/notify", "local/publish"},
    "mqtt": {"mqtt/local/qos0", "mqtt/sites/qos0", "mqtt/sites/qos1", "mqtt/sites/bytes", "mqtt/client-memory"},
    "notify": {"notify"},
    "stream": {"stream"},
    "folders": {
        f"folders/{case}{unit}"
        for case in ("3000", "3000/unchanged", "30000", "30000/unchanged", "large")
        for unit in ("", "/cpu", "/bytes")
    }
    | {
        f"folders/backup/{case}{unit}"
        for case in ("unchanged", "pages", "insertion")
        for unit in ("", "/cpu", "/bytes")
    }
    | {"folders/single/cpu"},
    "values": {f"values/{size}/{step}/cpu" for size in (1_000, 10_000) for step in ("write", "replace", "load")},
    "dial": {"dial", "dial/request"},
    "memory": {"memory/idle", "memory/peer"},
    "footprint": {
        f"footprint/{each}"
        for each in ("daemon", "status", "command", "version", "idle", "client", "burst", "burst/after")
    }
    | {f"footprint/idle/{who}/{what}" for who in ("alone", "members") for what in ("cpu", "wake-ups-per-s")},
    "realm": {
        f"realm/{event}/{whose}/{size}" for event in _REALM_EVENTS for whose in ("mean", "busiest") for size in (4, 6)
    },
    "ordered": {"ordered/p2p", "ordered/handover"},
    "simulator": {"simulator/1000", "simulator/10000"},
    "trace": {"trace/event", "trace/event/all", "trace/bytes", "trace/overhead", "trace/overhead/cpu"}
    | {"trace/overhead/rpcs", "trace/overhead/rpcs/cpu", "trace/overhead/collected", "trace/overhead/collected/cpu"},
}


def run_bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "bench", *arguments]
    return subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False)


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(_TIMEOUT_S + 20)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "request" else pytest.mark.long) for name in NAMES]
)
def test_the_last_line_is_the_object_of_the_contract(name: str) -> None:
    done = run_bench(name, "--json", "--tiny")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout.splitlines()[-1])
    assert set(report) == {"bench", "environment", "results"}
    assert report["bench"] == name
    assert {"cpu", "cores", "python", "commit", "packages", "other_processes_cores"} == set(report["environment"])
    assert {result["name"] for result in report["results"]} == NAMES[name]
    for result in cast("list[dict[str, object]]", report["results"]):
        assert _ALWAYS <= set(result) <= _ALWAYS | _DETAILS
        assert all(isinstance(result[key], float) for key in _FIGURES)
        if result["name"] == "log/lost":
            assert result["value"] == 0
        elif result["name"] in _MAY_BE_ZERO or result["name"].endswith("/cpu"):
            assert all(result[key] >= 0 for key in _FIGURES)
        else:
            assert all(result[key] > 0 for key in _FIGURES)


@pytest.mark.long
@pytest.mark.real
def test_a_side_that_cannot_run_is_an_error_with_its_reason() -> None:
    done = run_bench("notify", "--json", "--tiny", "--ours", "nothing")
    assert done.returncode == 1
    assert "no side 'nothing'" in done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["results"] == []


def test_list_names_every_benchmark(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == list(BENCHES)


def test_an_unknown_benchmark_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["nothing"])
    assert exit_info.value.code == 2
    assert "invalid choice" in capsys.readouterr().err


@pytest.mark.real
@pytest.mark.long
def test_a_crash_run_counts_what_was_promised() -> None:
    done = run_bench("crash", "--store", "sqlite", "--rounds", "2", "--json", "--tiny")
    assert done.returncode == 0, done.stderr
    [result] = json.loads(done.stdout.splitlines()[-1])["results"]
    assert (result["name"], result["rounds"], result["lost"], result["ids_given_twice"]) == (
        "queue/crash/sqlite",
        2,
        0,
        0,
    )
    assert result["value"] == result["peer_value"] > result["done"] > 0
    assert result["in_flight_back"] > 0


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["crash", "--store", "memory"], "invalid choice"),
        (["crash", "--rounds", "0"], "at least 1"),
        (["queue", "--store", "sqlite"], "options of crash"),
        (["dial", "--rounds", "3"], "options of crash"),
        (["dial", "--members", "30"], "an option of realm"),
        (["realm", "--members", "3"], "at least 4"),
    ],
)
def test_options_of_a_single_benchmark_are_checked(
    arguments: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(arguments)
    assert exit_info.value.code == 2
    assert said in capsys.readouterr().err


@pytest.mark.real
@pytest.mark.long
def test_a_small_fleet_behind_a_nat_loses_nothing_and_survives_a_hub() -> None:
    if why_not() or not shutil.which("nft") or not shutil.which("mosquitto"):
        pytest.skip("it needs root, nftables and mosquitto")
    done = run_bench("devices", "--json", "--tiny")
    assert done.returncode == 0, done.stderr
    results = {each["name"]: each for each in json.loads(done.stdout.splitlines()[-1])["results"]}
    assert {"devices/idle", "devices/hub-memory"} < set(results)
    assert results["devices/lost"]["value"] == 0 and results["devices/recovery"]["moved"] > 0


@pytest.mark.real
@pytest.mark.long
def test_a_reading_and_a_wake_cost_a_small_multiple_of_the_bytes_of_mqtt() -> None:
    if why_not() or not all(map(shutil.which, ("nft", "tc", "mosquitto"))):
        pytest.skip("it needs root, nftables, tc and mosquitto")
    done = run_bench("thin", "--json", "--tiny")
    results = {each["name"]: each for each in json.loads(done.stdout.splitlines()[-1])["results"]}
    assert results["thin/reading"]["ratio"] > 0.3 and results["thin/wake"]["ratio"] > 0.2 and "thin/alarm" in results


def test_a_fleet_that_fails_late_still_prints_what_it_has_measured(monkeypatch, capsys):
    async def measure(_run, _plan, results):
        results.append(Result("devices/lost", "lost", "mosquitto", [Sample(0)], [Sample(0)]))
        raise WorkerError("3 devices have no reservation")

    monkeypatch.setattr("bench.devices.benchmark._measure", measure)
    assert main(["devices", "--quick"]) == 1
    printed = capsys.readouterr()
    assert "devices/lost" in printed.out and "3 devices have no reservation" in printed.err
