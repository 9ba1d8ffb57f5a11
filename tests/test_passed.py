"""`.ci/run` repeats no test that `make test` has passed, and leaves out no other."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pathlib, pytest

def note(name):
    with open("runs", "a") as file:
        print(name, file=file)

def test_first():
    note("first")

def test_with_a_program():
    if not pathlib.Path("program").exists():
        pytest.skip("the program is missing")
    note("program")

def test_slow():
    note("slow")
"""


@pytest.mark.real
@pytest.mark.parametrize("workers", ["0", "2"])
def test_the_second_command_runs_what_the_first_has_left_out_or_skipped(tmp_path, workers):
    def run(*words):
        env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        plugins = ["-p", "xdist.plugin", "-n", workers, "-p", "tests.passed", "--passed=passed"]
        subprocess.run([sys.executable, "-m", "pytest", *plugins, *words], cwd=tmp_path, env=env, check=True)
        return sorted((tmp_path / "runs").read_text().split())

    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "passed").touch()
    assert run("-k", "not slow") == ["first"]
    (tmp_path / "program").touch()
    assert run() == ["first", "program", "slow"]
