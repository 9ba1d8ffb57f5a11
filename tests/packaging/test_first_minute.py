"""`make run` says what it does, and ends with a node and the next commands."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.real


def test_the_set_up_speaks_while_pip_is_silent() -> None:
    pip = [sys.executable, "-uc", "print('Collecting a\\nCollecting trio==0.30'); input(); print('more'); exit(7)"]
    script = f"import bootstrap; exit(bootstrap.run_with_progress({pip}, 0.05))"
    with subprocess.Popen(
        [sys.executable, "-c", script], cwd=ROOT / "packaging", stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as run:
        assert any("fetching package 2: trio\n" in line for line in run.stderr)
        run.communicate("\n")
        assert run.returncode == 7


def test_the_next_commands_come_when_the_node_answers_and_a_second_run_finds_it() -> None:
    script = [sys.executable, "-c", "import run; exit(run.run_node())"]
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder:
        env = {**os.environ, "DEP2P_DATA_DIR": folder, "DEP2P_LISTEN": "/ip4/127.0.0.1/tcp/0"}
        with subprocess.Popen(script, cwd=ROOT / "packaging", env=env, stderr=subprocess.PIPE, text=True) as run:
            try:
                assert run.stderr and any("realm invite team" in line for line in run.stderr)
                second = subprocess.run(
                    script, cwd=ROOT / "packaging", env=env, capture_output=True, text=True, timeout=60
                )
                assert second.returncode == 0 and "A node runs already" in second.stderr
            finally:
                run.terminate()
                run.communicate()
            assert run.returncode == 0


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is no checkout")
def test_git_ignores_a_data_directory_in_the_checkout() -> None:
    paths = ["bob/peers.sqlite", "zoe/node.key", "zoe/realms/team.realm"]
    assert (
        subprocess.run(["git", "check-ignore", *paths], cwd=ROOT, capture_output=True, text=True).stdout.split()
        == paths
    )
