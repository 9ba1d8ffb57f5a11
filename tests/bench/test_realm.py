"""The benchmark of whole nodes in virtual time: its counts, and its choice of sizes."""

import json
from dataclasses import replace

import pytest

from bench.__main__ import main
from bench.harness.processes import WorkerError
from bench.realm.benchmark import most_that_fit
from bench.realm.works import WorkCost, realm_costs


def costing(cpu_s):
    return WorkCost(sent_bytes=1, busiest_bytes=1, writes=1, connections=0, signature_checks=0, cpu_s=cpu_s)


def test_each_event_is_counted_by_itself():
    costs = realm_costs(4, idle_s=100)
    assert costs["start"].connections >= 6 and costs["join"].connections >= 3
    assert costs["leave"].signature_checks == costs["publish"].signature_checks == 3
    assert costs["idle-hour"].connections == costs["idle-hour"].signature_checks == 0
    for event in ("publish", "reliable-publish"):
        assert 3 * 200 < costs[event].busiest_bytes <= costs[event].sent_bytes < costs["join"].sent_bytes


@pytest.mark.long
def test_two_runs_give_the_same_counts():
    first, second = ([replace(cost, cpu_s=0) for cost in realm_costs(5, idle_s=100).values()] for _ in range(2))
    assert first == second


@pytest.mark.parametrize(("cpu_s", "size"), [(200, None), (700, 200), (1_100, 275), (9_999, 300)])
def test_the_largest_size_follows_the_growth_of_each_event(cpu_s, size):
    costs = {50: {"start": costing(25), "idle": costing(20)}, 100: {"start": costing(100), "idle": costing(30)}}
    assert most_that_fit(costs, cpu_s) == size


@pytest.mark.parametrize(
    ("options", "sizes"),
    [(["--quick"], [25, 50, 100]), ([], [25, 50, 100, 300]), (["--members", "70"], [25, 50, 70])],
)
def test_the_options_choose_the_sizes(monkeypatch, capsys, options, sizes):
    monkeypatch.setattr("bench.realm.benchmark.realm_costs", lambda size, _idle_s: {"join": costing(size / 10)})
    assert main(["realm", "--json", *options]) == 0
    names = [each["name"] for each in json.loads(capsys.readouterr().out)["results"]]
    assert names == [f"realm/join/{whose}/{size}" for size in sizes for whose in ("mean", "busiest")]


def test_a_size_that_fails_leaves_the_results_of_the_smaller_ones(monkeypatch, capsys):
    def measure(size, _idle_s):
        if size > 25:
            raise ExceptionGroup("nodes", [WorkerError("a publish is missing")])
        return {"join": costing(1)}

    monkeypatch.setattr("bench.realm.benchmark.realm_costs", measure)
    assert main(["realm", "--quick"]) == 1
    printed = capsys.readouterr()
    assert "realm/join/mean/25" in printed.out and "a publish is missing" in printed.err
