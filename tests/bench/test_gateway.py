"""The benchmark of a gateway measures each phase on both sides."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[2]


@pytest.mark.real
@pytest.mark.long
def test_each_phase_has_the_memory_of_both_sides():
    command = [sys.executable, "-m", "bench", "gateway", "--json", "--tiny"]
    done = subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, timeout=110, check=False)
    if "is not installed" in done.stderr:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout.splitlines()[-1])["results"]
    phases = ("open", "deliver", "churn", "restart")
    assert [each["name"] for each in results] == [
        f"gateway/{one}/10/{each}" for one in ("shared", "own") for each in phases
    ]
    assert all(each[key] > 0 for each in results for key in ("server_mb", "gateway_mb", "peer_server_mb"))
    assert results[-1]["value"] > 0
