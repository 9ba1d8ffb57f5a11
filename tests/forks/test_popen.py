"""A forked program looks to its test like one that a new interpreter runs."""

import os
import signal
import subprocess
import sys

import pytest

from tests.forks.popen import ForkedPopen, run_forked
from tests.kinds.network.conftest import lab  # noqa: F401

pytestmark = [pytest.mark.real, pytest.mark.skipif(not ForkedPopen.may_fork, reason="needs Linux, without coverage")]

SURROUNDINGS = """
import atexit, os, sys, threading
print(sys.argv, os.getcwd(), os.getppid(), os.environ["COLOUR"], sys.stdin.read(), os.listdir("/proc/self/fd"))
print(sys.stdout.seekable(), sys.stderr.seekable(), sys.stdout.line_buffering, sys.stderr.errors)
atexit.register(print, "at exit")
threading.Thread(target=lambda: (threading.main_thread().join(), print("from a thread"))).start()
"""
IS_LOADED = "import sys; print('dep2p.daemon' in sys.modules)"


@pytest.fixture
def script(tmp_path):
    def write(text):
        (tmp_path / "program.py").write_text(text)
        return [sys.executable, "-P", tmp_path / "program.py"]

    return write


@pytest.mark.parametrize("end", ["", "sys.exit(3)", "sys.exit('refused')", "1 / 0", "raise KeyboardInterrupt"])
def test_it_has_the_surroundings_and_the_end_of_a_new_interpreter(script, tmp_path, end):
    command = [*script(SURROUNDINGS + end), "a word"]
    options = {"cwd": tmp_path, "env": os.environ | {"COLOUR": "green"}}
    forked = run_forked(command, timeout_s=60, data="input", **options)
    new = subprocess.run(command, input="input", capture_output=True, text=True, **options)
    assert (forked.returncode, forked.stdout) == (new.returncode, new.stdout)
    assert forked.stderr.splitlines()[-1:] == new.stderr.splitlines()[-1:]


def test_a_signal_ends_it(script):
    with ForkedPopen(script("input()"), stdin=subprocess.PIPE) as child:
        child.terminate()
        assert child.wait() == -signal.SIGTERM


def test_dep2p_is_loaded_unless_the_interpreter_gets_other_settings(script):
    assert run_forked(script(IS_LOADED), timeout_s=60).stdout == "True\n"
    assert run_forked(script(IS_LOADED), timeout_s=60, env=os.environ | {"PYTHONHASHSEED": "77"}).stdout == "False\n"


def test_captures_and_retained_values_are_loaded(script):
    """A node loads them with their first use, which each forked daemon would otherwise pay for."""
    modules = "dep2p.node.history.capture.recording.recorder, dep2p.node.history.retained.value_copy"
    code = f"import sys; before = set(sys.modules); import {modules}; print(*set(sys.modules) - before)"
    assert run_forked(script(code), timeout_s=60).stdout == "\n"


def test_it_runs_on_its_machine_of_a_laboratory(script, lab):  # noqa: F811
    host = lab.machine("ann")
    command = host.command(*script(f"{IS_LOADED}; import os; print(os.readlink('/proc/self/ns/net'))"))
    assert run_forked(command, timeout_s=60).stdout == "True\n" + host.run("readlink", "/proc/self/ns/net").stdout


@pytest.mark.unforked
def test_a_marked_test_gets_a_new_interpreter(script):
    assert run_forked(script(IS_LOADED), timeout_s=60).stdout == "False\n"
