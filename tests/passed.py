"""A plugin of pytest with which `.ci/run` runs each test once, although its two commands overlap.

``--passed FILE`` leaves out the tests that the file names, and adds those that pass. A test that was skipped for a
missing program is not added, so it runs once that program is installed.
"""

from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--passed", type=Path, metavar="FILE", help="leave out its tests, and add those that pass")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    passed = set(config.getoption("passed").read_text().splitlines())
    config.hook.pytest_deselected(items=[each for each in items if each.nodeid in passed])
    items[:] = [each for each in items if each.nodeid not in passed]


def pytest_terminal_summary(terminalreporter, config):
    if not hasattr(config, "workerinput"):
        with config.getoption("passed").open("a") as file:
            file.writelines(f"{each.nodeid}\n" for each in terminalreporter.stats.get("passed", ()))
