"""A plugin of pytest that runs each test once: in the two commands of `.ci/run`, and when `make test-long` resumes.

``--passed FILE`` leaves out the tests that the file names, and adds each one as soon as it has passed, so a run that is
killed loses nothing. A test that was skipped for a missing program is not added, and runs once that is installed.
"""

from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--passed", type=Path, metavar="FILE", help="leave out its tests, and add those that pass")


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Record(config.getoption("passed")))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    passed = set(config.getoption("passed").read_text().splitlines())
    config.hook.pytest_deselected(items=[each for each in items if each.nodeid in passed])
    items[:] = [each for each in items if each.nodeid not in passed]


class _Record:
    def __init__(self, path):
        self._path = path
        self._awaiting_teardown = set()

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and (report.passed or hasattr(report, "wasxfail")):
            self._awaiting_teardown.add(report.nodeid)
        elif report.when == "teardown" and report.passed and report.nodeid in self._awaiting_teardown:
            with self._path.open("a") as file:
                print(report.nodeid, file=file)

    def pytest_sessionfinish(self, session):
        """It is no error if the earlier run has left nothing to do."""
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._path.read_text():
            session.exitstatus = pytest.ExitCode.OK
