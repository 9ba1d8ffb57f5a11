"""A plugin of pytest that runs files in the order of the seed until its time is up, and says how to keep each breach.

A test can give better advice with ``record_property("repeat", …)`` or ``record_property("pin", …)``.
"""

import os
import shlex
import time
from random import Random

import pytest

_END_S = pytest.StashKey[float]()
_SETTINGS = ("DEP2P_TEST_SEED", "DEP2P_FUZZ_S")
_PIN = (
    "if it also fails without the seed, mark its case `pinned`; otherwise make its input or its order of events a test"
)


def pytest_addoption(parser):
    parser.addoption("--search-seconds", type=float, help="start no test later than this after the collection")


def pytest_collection_modifyitems(items):
    """The tests of a file stay together and in order, because they share their set-up."""
    seed = os.environ["DEP2P_TEST_SEED"]
    items.sort(key=lambda each: Random(f"{seed} {each.nodeid.partition('::')[0]}").random())


def pytest_collection_finish(session):
    session.config.stash[_END_S] = time.monotonic() + session.config.getoption("search_seconds")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    return time.monotonic() > item.config.stash[_END_S] or None


def pytest_terminal_summary(terminalreporter):
    settings = [f"{name}={os.environ[name]}" for name in _SETTINGS if name in os.environ]
    for report in (*terminalreporter.stats.get("failed", ()), *terminalreporter.stats.get("error", ())):
        command = shlex.join([*settings, ".venv/bin/python", "-m", "pytest", report.nodeid])
        advice = {"repeat": command, "pin": _PIN} | dict(getattr(report, "user_properties", ()))
        terminalreporter.write_line(f"BREACH {report.nodeid}\n  repeat: {advice['repeat']}\n  pin: {advice['pin']}")
