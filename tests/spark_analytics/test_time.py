"""Wrong clocks change no figure, and the report blames the right node.

DEP2P_TEST_SPARK_CLOCK_SEEDS: more networks (1).
"""

import os
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dep2p.spark_analytics.api import TraceReport, analyze
from dep2p.testing import Scenario, simulate
from dep2p.testing.simulator.faults import Partition
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.edited import Files, read_files, write_files

Clock = Callable[[float], float]
"""The seconds that a clock is ahead at a second of the run."""
CLOCKS: dict[str, Clock] = {
    "a day ahead": lambda s: 86_400,
    "in 1971": lambda s: -49 * 365 * 86_400,
    "steps ahead": lambda s: 5 * (s > 9.1),
    "steps back": lambda s: -5 * (s > 9.1),
    "is set at last": lambda s: -3_600 * (s < 8.2),
    "there and back": lambda s: 60 * (8.2 < s < 12.3),
    "drifts": lambda s: 0.03 * s,
}
Run = tuple[Files, TraceReport]


@pytest.fixture(scope="module", params=range(int(os.environ.get("DEP2P_TEST_SPARK_CLOCK_SEEDS", "1"))))
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    place = tmp_path_factory.mktemp("time")
    scenario = Scenario(nodes=16, messages=80, seed=request.param, partition=Partition(11, 18, 0.3))
    simulate(scenario, trace_dir=place, trace_rpcs=False)
    report = analyze(place)
    assert "partition" in {item.kind for item in report.findings} and not report.analysis.offsets
    return read_files(place), report


def shown(files: Files, clocks: dict[str, Clock], *, readings: bool) -> Files:
    """The trace by these clocks; with ``readings`` each node reads another clock four times a second."""
    rng, nodes = Random(1), nodes_of(files)

    def ahead(node: str, t: int) -> int:
        return round(1e6 * clocks[node]((t - START_US) / 1e6)) if node in clocks else 0

    found: Files = {}
    for node, (name, events) in zip(nodes, files.items(), strict=True):
        read: list[dict[str, Any]] = []
        for t in range(events[0]["t"] + 1, events[-1]["t"], 250_000) if readings else ():
            peer = rng.choice([other for other in nodes if other != node])
            offset_us = ahead(peer, t) - ahead(node, t) + rng.randrange(-200, 200)
            read.append(
                {"v": 1, "node": node, "t": t, "kind": "clock", "peer": peer, "offset_us": offset_us, "error_us": 300}
            )
        ordered = enumerate(sorted(events + read, key=lambda event: event["t"]))
        found[name] = [{**event, "seq": seq, "t": event["t"] + ahead(node, event["t"])} for seq, event in ordered]
    return found


def nodes_of(files: Files) -> list[str]:
    return [events[0]["node"] for events in files.values()]


def assert_alike(report: TraceReport, truth: TraceReport, within_ms: float) -> None:
    ours, theirs = (each.tables["spread"].set_index("msg").sort_index() for each in (report, truth))
    assert (ours["last_us"] - theirs["last_us"]).abs().max() <= within_ms * 1000
    assert report.figures["seconds"] == pytest.approx(truth.figures["seconds"], abs=within_ms / 1000)
    said, true = ({(i.kind, i.subject) for i in each.findings if i.level == "bad"} for each in (report, truth))
    assert said == true


@pytest.mark.long_except("0-a day ahead-delays", "0-is set at last-readings")
@pytest.mark.parametrize("readings", [False, True], ids=["delays", "readings"])
@pytest.mark.parametrize("name", CLOCKS)
def test_one_wrong_clock_is_named_and_corrected(run: Run, name: str, readings: bool, tmp_path: Path) -> None:
    files, truth = run
    node = nodes_of(files)[list(CLOCKS).index(name)]
    report = analyze(write_files(tmp_path, shown(files, {node: CLOCKS[name]}, readings=readings)))
    assert [item.subject for item in report.findings if item.kind == "clock"] == [node]
    assert_alike(report, truth, 5 if readings else 150)  # delays are exact to the latency of a link


@pytest.mark.parametrize("readings", [False, True], ids=["delays", "readings"])
def test_all_clocks_may_be_wrong_while_one_steps(run: Run, readings: bool, tmp_path: Path) -> None:
    files, truth = run
    first, *others = nodes_of(files)
    clocks: dict[str, Any] = {node: lambda s, n=n: 10 * (n - 7) for n, node in enumerate(others)}
    report = analyze(write_files(tmp_path, shown(files, clocks | {first: CLOCKS["steps ahead"]}, readings=readings)))
    assert [item.subject for item in report.findings if item.evidence.get("steps_us")] == [first]
    assert_alike(report, truth, 5 if readings else 300)


def test_a_slow_node_is_no_wrong_clock(run: Run, tmp_path: Path) -> None:
    files, _ = run
    node = next(events[0]["node"] for events in files.values() if all(e["kind"] != "publish" for e in events))
    late = shown(files, {node: lambda s: 2}, readings=False)
    for events in late.values():  # its copies come late, too
        for event in events:
            if event.get("peer") == node and event["kind"] in ("deliver", "duplicate"):
                event |= {"t": event["t"] + 2_000_000} if event["kind"] == "duplicate" else {"peer": "another"}
    report = analyze(write_files(tmp_path, shown(late, {}, readings=False)))
    assert not report.analysis.offsets and node in [item.subject for item in report.findings if item.kind == "slow"]


def test_a_file_of_another_time_is_named_and_stretches_nothing(run: Run, tmp_path: Path) -> None:
    files, truth = run
    alone = [{"v": 1, "node": "alone", "seq": 0, "t": 5, "kind": "join", "topic": "simulation"}]
    report = analyze(write_files(tmp_path, files | {"alone-1-0.ndjson.zst": alone}))
    assert [Path(i.subject).name for i in report.findings if i.kind == "stray-file"] == ["alone-1-0.ndjson.zst"]
    assert_alike(report, truth, 0)


@pytest.mark.parametrize(("late_us", "is_corrected"), [(200_000, False), (5_000_000, True)])
def test_readings_overrule_events_that_a_busy_node_wrote_a_little_late(
    tmp_path: Path, late_us: int, is_corrected: bool
) -> None:
    events: dict[str, list[schema.TraceEvent]] = {node: [] for node in "abcd"}
    for node, peer in permutations(events, 2):
        for second in range(4):
            at = START_US + second * 1_000_000
            events[node].append(schema.ClockEvent(1, node, 0, at, peer=peer, offset_us=0, error_us=500))
    for number in range(200):
        msg, sender = b"%d" % number, "abcd"[number % 4]
        for node, mine in events.items():
            t = START_US + 10_000_000 + number * 300_000 + late_us * (node == "a" and number > 120)
            delivery = schema.DeliverEvent(1, node, 0, t + 1_000, msg, "t", sender)
            mine.append(schema.PublishEvent(1, node, 0, t, msg, "t") if node == sender else delivery)
    for node, mine in events.items():
        write_node(tmp_path, node, mine)
    assert list(analyze(tmp_path).analysis.offsets) == ["a"] * is_corrected
