"""The tests leave the user's own node alone, whatever the shell exports."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real


def python(*words, **variables):
    root = Path(__file__).parents[1]
    done = subprocess.run(
        [sys.executable, *words], cwd=root, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_suite_drops_settings_and_keeps_its_own_variables(tmp_path):
    script = "import os, tests.conftest; print(*os.environ)"
    left = python("-c", script, DEP2P_SOCKET=str(tmp_path / "sock"), DEP2P_TEST_KILLS="3").split()
    assert "DEP2P_TEST_KILLS" in left and "DEP2P_SOCKET" not in left


@pytest.mark.timeout(600)
def test_the_daemons_that_run_without_conftest_do_not_use_the_users_settings(tmp_path):
    words = (
        "-P -m pytest -p no:asyncio -p no:schemathesis --noconftest -c tests/kinds/platforms/use.ini -k survive".split()
    )
    settings = {"DEP2P_SOCKET": str(tmp_path / "sock"), "DEP2P_LOG_FILE": str(tmp_path / "log")}
    python(*words, "tests/kinds/platforms/on_this_system.py", **settings)
    assert not list(tmp_path.iterdir())
