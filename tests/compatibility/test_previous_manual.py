"""The programs and commands of the previous release's manual and examples run on this tree.

That release's own tests run them, from a folder that has none of its source.
"""

import shutil
import subprocess
import sys

import pytest

from bench.upgrade.releases import THIS_TREE, plain_environment
from tests.compatibility.conftest import COMMITS

PARTS = {
    "reference": ["tests/docs/test_python_examples.py", "-k", "runs_as_written"],
    "guides": ["tests/docs/test_guides.py", "tests/docs/test_readme.py", "-k", "_runs or run_as_written"],
    "howtos": ["tests/docs/howto", "--ignore=tests/docs/howto/test_commands_exist.py"],
    "examples": ["tests/examples"],
}
BROKEN = {
    "tests/docs/howto/test_reverse_proxy.py::test_a_durable_reader_goes_on_with_a_rotated_token": "`confirm=0`",
}
"""The tests whose programs need an upgrade step, each with words of that step in the changelog."""


@pytest.fixture(scope="module")
def old_manual(tree_of, tmp_path_factory):
    folder, tree = tmp_path_factory.mktemp("manual"), tree_of(list(COMMITS)[-1])
    for name in ("tests", "bench", "docs", "examples", "packaging"):
        shutil.copytree(tree / name, folder / name)
    for name in ("README.md", "Makefile"):
        shutil.copy(tree / name, folder)
    shutil.copy(THIS_TREE / "pyproject.toml", folder)  # pytest's filters of warnings must fit this Python
    # The generator of the reference reads internals, so it must match the source that runs.
    shutil.copytree(THIS_TREE / "packaging/generators", folder / "packaging/generators", dirs_exist_ok=True)
    return folder


@pytest.mark.long_except("reference", "guides")
@pytest.mark.real
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", PARTS)
def test_the_manual_of_the_previous_release_still_works(old_manual, part):
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long and not spark"]
    command = [sys.executable, "-m", "pytest", *options, *PARTS[part], *(f"--deselect={each}" for each in BROKEN)]
    environment = {name: value for name, value in plain_environment().items() if not name.startswith("PYTEST_")}
    done = subprocess.run(command, cwd=old_manual, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]


def test_each_broken_program_has_its_upgrade_step():
    steps = (THIS_TREE / "CHANGELOG.md").read_text().partition("### Upgrade steps")[2].partition("### Added")[0]
    assert steps and [test for test, words in BROKEN.items() if words not in steps] == []
