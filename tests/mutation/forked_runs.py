"""Runs collected tests in a fork, so that a mutant can crash, hang or fill the memory without ending the whole run."""

import os
import pickle
import resource
import signal
import tempfile
import time
import traceback
from itertools import pairwise
from typing import NamedTuple

_MEMORY_BYTES_MAX = 4 << 30


class TimedTest(NamedTuple):
    """A test that passes on the unchanged code, with its cost and the statements that it runs."""

    name: str
    cpu_s: float
    reached: frozenset


def _yielded_in_fork(generate):
    """Return what a generator yields in a fork, until it ends or a signal kills it."""
    with tempfile.TemporaryFile(buffering=0) as file:
        if (child := os.fork()) == 0:
            try:
                for each in generate():
                    pickle.dump(each, file)
                os._exit(0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) > 0:
            raise RuntimeError("the run failed outside its tests")
        size_bytes, found = file.tell(), []
        file.seek(0)
        while file.tell() < size_bytes:
            found.append(pickle.load(file))
        return found


class _NoProgress:
    def pytest_report_teststatus(self):
        return "", "", ""


class ForkedRuns:
    """The tests of a pytest session."""

    def __init__(self, session):
        self._session = session
        self.items = {each.nodeid: each for each in session.items}
        session.config.pluginmanager.register(_NoProgress())

    def survey(self, watch):
        """Return the tests that pass. ``watch`` gets the function to which it must report each statement."""

        def run():
            reached = set()
            watch(reached.add)
            for name, following in pairwise([*self.items, None]):
                reached.clear()
                started_s = time.process_time()
                if self._passes(name, following):
                    yield TimedTest(name, time.process_time() - started_s, frozenset(reached))

        return _yielded_in_fork(run)

    def first_failure(self, tests, mutate):
        """Call ``mutate``, and return the name of the first test that then fails or hangs, or None."""

        def run():
            mutate()
            resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
            for test, following in pairwise([*tests, None]):
                signal.setitimer(signal.ITIMER_PROF, 3 + 3 * test.cpu_s)  # an endless loop
                signal.setitimer(signal.ITIMER_REAL, 30 + 20 * test.cpu_s)  # a deadlock
                if not self._passes(test.name, following and following.name):
                    return
                yield test.name

        passed = len(_yielded_in_fork(run)) if tests else 0
        return tests[passed].name if passed < len(tests) else None

    def _passes(self, name, following):
        failures = self._session.testsfailed
        self._session.config.hook.pytest_runtest_protocol(item=self.items[name], nextitem=self.items.get(following))
        return self._session.testsfailed == failures
