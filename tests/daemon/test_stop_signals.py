"""Which signals stop a daemon under nohup, and as process 1 of a container."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = [pytest.mark.real, pytest.mark.skipif(sys.platform != "linux", reason="it uses /proc and namespaces")]
AS_INIT = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
OPTIONS = ["--listen=/ip4/127.0.0.1/tcp/0", "--set=node.port_mapping=off"]


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as made:
        yield Path(made)


@contextmanager
def running(command):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(("hangup", "stopped_by"), [(signal.SIG_DFL, "SIGHUP"), (signal.SIG_IGN, "SIGTERM")])
def test_a_hangup_stops_a_daemon_unless_it_runs_under_nohup(folder, hangup, stopped_by):
    launch = f"""
import os, signal, sys
signal.signal(signal.SIGHUP, signal.{hangup.name})
os.execv(sys.argv[1], sys.argv[1:])
"""
    daemon = [sys.executable, "-m", "dep2p", "--data-dir", folder, "daemon", *OPTIONS]
    with running([sys.executable, "-c", launch, *daemon]) as process:
        assert any("ready" in line for line in process.stderr)
        process.send_signal(signal.SIGHUP)
        if stopped_by == "SIGTERM":
            process.terminate()
        log = process.communicate(timeout=60)[1]
    assert process.returncode == 0
    assert [name for name in ("SIGHUP", "SIGTERM") if name in log] == [stopped_by]


@pytest.mark.parametrize("entry", ["dep2p daemon", "dep2p.daemon"])
def test_as_process_1_a_daemon_obeys_a_sigterm_during_its_start(folder, entry):
    if not shutil.which("unshare") or subprocess.run([*AS_INIT, "true"], capture_output=True).returncode:
        pytest.skip("this user may not create namespaces")
    # The signal comes while the daemon's own code is imported, which is long before its event loop runs.
    program = f"""
import os, runpy, signal, sys
assert os.getpid() == 1
sys.addaudithook(lambda event, values: event == "import" and values[0] == "trio" and os.kill(1, signal.SIGTERM))
runpy.run_module({entry.split()[0]!r}, run_name="__main__")
"""
    arguments = [*entry.split()[1:], "--data-dir", os.fspath(folder), *OPTIONS]
    with running([*AS_INIT, sys.executable, "-c", program, *arguments]) as process:
        assert (process.communicate(timeout=60)[1], process.returncode) == ("", 128 + signal.SIGTERM)
