"""Unchanged NSQ clients on machines of their own: look-up, TLS and AUTH; and the suites that their packages carry."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.network.daemons import daemons_on
from bench.network.lab import Lab
from tests.kinds.interop.nsq_clients import FOLDER, INSTALLED, NsqProcess
from tests.tools import missing

pytestmark = [pytest.mark.real, pytest.mark.interop, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True)
def installed() -> None:
    if not all(each.exists() for each in INSTALLED.values()):
        missing("run tests/kinds/interop/nsq/install.sh")


@pytest.mark.long
def test_clients_that_know_one_lookup_address_reach_a_member_over_tls_and_auth(lab: Lab, tmp_path: Path) -> None:
    switch = lab.switch("lan")
    *servers, afar = (lab.host(name, [f"192.0.2.{at}/24"], switch) for at, name in enumerate(("a", "b", "c"), 1))
    with daemons_on(tmp_path, *servers) as (finder, broker), ExitStack() as stack:
        finder.start("--set", "nsq.realm=team", "--set", "nsq.lookup_http=0.0.0.0:4161")
        broker.start("--set", "nsq.realm=team", "--set", "nsq.listen=192.0.2.2:4150")
        finder.wait_started()
        broker.wait_started()
        finder.run("realm", "new", "team")
        broker.run("realm", "join", "-", stdin=finder.run("realm", "invite", "team").stdout)
        made = broker.run("token", "create", "app", "--rights", "queue-publish:jobs.*,queue-consume:jobs.*", "--json")
        access = {"secret": json.loads(made.stdout)["secret"], "ca": str(broker.data_dir / "nsq.crt")}

        def client(kind: str, address: str, **options: object) -> NsqProcess:
            process = NsqProcess(kind, address, afar.command(), **access, **options)
            stack.callback(process.close)
            return process

        for kind, ways in (("pynsq", ("deflate", "snappy")), ("nsqjs", ("snappy", "deflate"))):
            topic, body = f"jobs.{kind}", kind * 30_000
            writer = client(kind, "192.0.2.2:4150", compression=ways[0])
            assert writer.publish(topic, body) is None
            reader = client(
                kind, "", lookup="192.0.2.1:4161", topic=topic, channel="c", max_in_flight=1, compression=ways[1]
            )
            assert reader.message(90)["body"] == body
            assert "E_UNAUTHORIZED" in str(writer.publish("secrets", "x"))


SUITES = {
    # Four of its tests race a pause or the kill of nsqd against a message.
    "nsqjs": (
        FOLDER / "node_modules" / "nsqjs",
        [
            "node",
            "../mocha/bin/mocha.js",
            "--exit",
            "--timeout=60000",
            "--grep=^failures|paused",
            "--invert",
            "test/z_integration_test.js",
        ],
        "15 passing",
    ),
    # Its tests of look-ups need nsqlookupd, which no package has. The others without "slow" start no server.
    "gnsq": (
        FOLDER / "venv" / ".gnsq",
        [
            "../bin/python",
            "-m",
            "pytest",
            "-q",
            "-c",
            os.devnull,
            "--rootdir=.",
            "--noconftest",
            "-pno:timeout",  # its own ten seconds for a test are too few on a busy machine
            "-m",
            "slow",
            "-k",
            "not lookup",
            "tests",
        ],
        " passed",
    ),
}


@pytest.mark.parametrize("name", SUITES)
@pytest.mark.long
def test_a_client_passes_its_own_suite(lab: Lab, name: str) -> None:
    """A machine of its own has the fixed ports that a suite takes."""
    directory, command, wanted = SUITES[name]
    machine = lab.host("a", ["192.0.2.1/24"], lab.switch("lan"))
    words = machine.command(sys.executable, "-m", "tests.kinds.interop.nsq_stand_in", str(directory), *command)
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    done = subprocess.run(words, cwd=FOLDER.parents[3], env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0 and wanted in done.stdout, done.stdout[-6_000:] + done.stderr[-2_000:]
