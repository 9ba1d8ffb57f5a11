"""Runs pytest on a few tests in a folder, for the tests of our plugins."""

import os
import subprocess
import sys
from pathlib import Path

_START = """
import os, pathlib, pytest

@pytest.fixture(autouse=True)
def note(request):
    with open("runs", "a") as file:
        print(request.node.name.removeprefix("test_"), file=file)
"""


def write_tests(folder, text, name="test_some.py"):
    (folder / name).write_text(_START + text)


def run_pytest(folder, *words, **settings):
    """Return the finished process, and the names of the tests that it has started."""
    runs = folder / "runs"
    runs.write_text("")
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | settings
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", *words]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True), runs.read_text().split()
