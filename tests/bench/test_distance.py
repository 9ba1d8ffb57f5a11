"""The benchmark of distance: each row has a target, and the whole runs in the laboratory."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.distance.benchmark import plan_of
from bench.harness.compare import FULL, QUICK
from bench.harness.report import Result, Sample
from bench.network.lab import why_not

_ROOT = Path(__file__).parents[2]


@pytest.mark.real
@pytest.mark.long
def test_each_row_has_a_target() -> None:
    reason = why_not()
    if reason is not None:
        pytest.skip(f"no network laboratory: {reason}")
    command = [sys.executable, "-m", "bench", "distance", "--json", "--tiny"]
    done = subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    results = {result["name"]: result for result in json.loads(done.stdout.splitlines()[-1])["results"]}
    assert results.pop("distance/request/plain/20ms/0%")["value"] > 0  # the link's own limit
    kinds = ("stream/tcp", "stream/quic", "file/tcp", "request/tcp", "request/quic", "request/default", "pubsub/tcp")
    assert set(results) == {f"distance/{kind}/20ms/0%" for kind in kinds}
    for result in results.values():
        assert result["value"] > 0 and result["peer_value"] > 0
        assert result["is_reached"] is (result["ratio"] >= result["target"])


def test_the_quick_run_has_fewer_distances() -> None:
    full, quick = plan_of(FULL), plan_of(QUICK)
    assert {(far.rtt_s, far.loss) for far in full.distances} == {(0.05, 0.0), (0.05, 0.02), (0.2, 0.0), (0.2, 0.02)}
    assert set(quick.distances) < set(full.distances)


def test_a_time_reaches_its_target_when_it_is_short_enough() -> None:
    def result(value: float) -> Result:
        return Result("x", "ms", "three delays", [Sample(value)], [Sample(75.0)], target=1.0)

    assert result(75.0).is_reached
    assert not result(76.0).is_reached
    assert result(76.0).as_object()["is_reached"] is False
