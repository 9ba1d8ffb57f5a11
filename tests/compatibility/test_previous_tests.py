"""The previous release's own tests of its public API pass on this tree, so its calls still mean the same.

In that release's folder, ``tests.txt`` lists its test files, and after ``::`` the single tests that are left out, each
with its reason.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.upgrade.releases import plain_environment
from tests.compatibility.conftest import COMMITS

VERSION = list(COMMITS)[-1]
RELEASE = Path(__file__).with_name("releases") / VERSION
LINES = [line.partition(" # ")[0].strip() for line in (RELEASE / "tests.txt").read_text().splitlines()]
FOLDERS = sorted({line.split("/")[1] for line in LINES})
MOVED_MODULES = {
    "dep2p.base.slips": "dep2p.base.mistake_warnings",
    "dep2p.host.resources.ledger": "dep2p.host.resources.host_scopes",
}
"""Internal modules that the release's tests import, and where they are now."""


@pytest.fixture(scope="module")
def old_tests(tree_of, tmp_path_factory):
    """A folder with the release's tests and documents, and none of its source."""
    folder = tmp_path_factory.mktemp("tests")
    for name in ("tests", "bench", "docs", "examples"):
        shutil.copytree(tree_of(VERSION) / name, folder / name)
    shutil.copy(tree_of(VERSION) / "pyproject.toml", folder)
    # These parts of the harness patch or imitate internals, so they must match the source that runs.
    for name in ("jumping_clock.py", "daemon/api/fake_node.py", "daemon/api/fake_pubsub.py", "messaging/nodes.py"):
        shutil.copy(Path(__file__).parents[1] / name, folder / "tests" / name)
    for path in (folder / "tests").rglob("*.py"):
        text = path.read_text("utf-8")
        for old, new in MOVED_MODULES.items():
            text = text.replace(old, new)
        path.write_text(text, "utf-8")
    return folder


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(900)
@pytest.mark.parametrize("area", FOLDERS)
def test_the_tests_of_the_previous_release_pass(old_tests, area):
    chosen = [f"--deselect={line}" if "::" in line else line for line in LINES if line.split("/")[1] == area]
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long", "-W", "ignore::DeprecationWarning"]
    environment = {name: value for name, value in plain_environment().items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", *options, *chosen]
    done = subprocess.run(command, cwd=old_tests, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]
