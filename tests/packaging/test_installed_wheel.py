"""The wheel does the README's job in an empty environment, outside the checkout and without a compiler."""

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
import venv
from pathlib import Path

import pytest
import sbom

from tests.cli.real_daemons_setup import Person, finish, wait_for
from tests.docs.readme_setup import README, commands_in
from tests.packaging.built_wheel import built_wheel
from tests.packaging.declared import FOR_LIBP2P, REQUIRED

BUILD_TOOLS = re.compile(r"(^|-)(cc|c\+\+|c[89]9|gcc|g\+\+|clang|rustc|cargo|as|ld|make|cmake|java)\b")
FRAGMENT = """
import asyncio, os, sys
import anyio
from dep2p.client import Client

async def main(worker):
    async with Client.open() as client:
{}

asyncio.run(main(sys.argv[-1]))
"""


class Installation:
    """A new environment, and the variables of a machine that has neither a compiler nor Java."""

    def __init__(self, folder):
        venv.create(folder / "env", symlinks=True)
        self.python, tools = folder / "env/bin/python", folder / "tools"
        tools.mkdir()
        for name in {*os.listdir("/bin"), *os.listdir("/usr/bin")}:
            if not BUILD_TOOLS.search(name):
                (tools / name).symlink_to(path if (path := Path("/usr/bin", name)).exists() else Path("/bin", name))
        dropped = ("PYTHON", "JAVA_HOME", "SPARK_", "PYSPARK_", "COVERAGE_")
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
        self.variables |= {"PATH": f"{self.python.parent}:{tools}", "CC": "false", "CXX": "false"}
        # With the locked versions, a library's new release cannot fail this test. `make test-dependencies` tries those.
        self._versions = folder / "versions.txt"
        pins = sbom.locked("packaging/node.lock") | sbom.locked("packaging/spark.lock")
        self._versions.write_text("".join(f"{name}=={version}\n" for name, (version, _) in pins.items()))

    def output(self, *command, variables=None):
        done = subprocess.run(command, env=variables or self.variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install(self, requirement):
        pip = [sys.executable, "-m", "pip", "--python", self.python]
        self.output(*pip, "install", "--no-compile", "--constraint", self._versions, requirement)
        self.output(*pip, "check")

    def person(self, folder, name):
        person = Person(folder, name, [str(self.python.with_name("dep2p"))])
        person.environment = self.variables | {"DEP2P_DATA_DIR": str(person.directory)}
        return person


def check_the_carried_modules(installed):
    report = json.loads(installed.output(installed.python, Path(__file__).with_name("host_features.py")))
    assert Path(report["folder"]).is_relative_to(installed.python.parents[1] / "lib")
    assert report["folder"].endswith("/dep2p/host/carried/libp2p")
    assert FOR_LIBP2P <= set(map(sbom.normal, report["libraries"])) <= REQUIRED.keys()


def run_the_commands(ann, bob):
    shown = [shlex.split(each)[1:] for each in commands_in(README) if not each.startswith("dep2p trace")]
    start, wait, new, invite, join, subscribe, publish = shown
    assert start == ["daemon"]
    for person in (ann, bob):
        person.start()
        person.run(*wait)
    ann.run(*new)
    bob.run(*join, data=ann.run(*invite).stdout)
    for person in (ann, bob):
        person.run("trace", "start", str(Path("traces").absolute()))
    reader = bob.background(*subscribe, "--count", "1")
    wait_for("the subscription", lambda: bob.peer_id in ann.run("topic", "peers", "chat", "--json").stdout)
    ann.run(*publish)
    assert "hello everyone" in finish(reader)[0]


def run_the_programs(installed, ann, bob):
    service, *fragments = re.findall(r"(?s)```python\n(.*?)```", README)
    value, worker, sender = (FRAGMENT.format(textwrap.indent(each, " " * 8)) for each in fragments)
    assert installed.output(installed.python, "-c", service, variables=ann.environment) == "hello Bob\n"
    assert installed.output(installed.python, "-c", value, ann.peer_id, variables=bob.environment) == "120\n"
    Path("scans").mkdir()
    Path("scans/a.png").write_bytes(b"abc")
    ann.children.append(subprocess.Popen([installed.python, "-c", worker], env=ann.environment))
    wait_for("the worker", lambda: "workers" in ann.run("queue", "info", "jobs", "--realm=team", expect=None).stdout)
    assert installed.output(installed.python, "-c", sender, ann.peer_id, variables=bob.environment) == "[3]\n"


@pytest.mark.real
@pytest.mark.unforked
@pytest.mark.timeout(1200)
def test_two_installed_nodes_run_the_readme_and_spark_reports_on_them(tmp_path_factory, tmp_path, monkeypatch):
    """One test, because its steps share an installation that takes most of the time."""
    wheel, installed = built_wheel(tmp_path_factory), Installation(tmp_path)
    monkeypatch.chdir(tmp_path)
    installed.install(wheel)
    check_the_carried_modules(installed)
    with installed.person(tmp_path, "ann") as ann, installed.person(tmp_path, "bob") as bob:
        run_the_commands(ann, bob)
        run_the_programs(installed, ann, bob)
        for person in (ann, bob):
            person.run("trace", "stop")

    installed.install(f"{wheel}[spark]")
    installed.output(*ann.program, "trace", "analyze", "traces", "--out", "report", "--engine", "spark")
    summary = json.loads(Path("report/summary.json").read_text())
    assert summary["nodes"] == 2
    assert [(each["topic"], each["deliveries"]) for each in summary["topics"]] == [("chat", 1), ("prices.tea", 0)]
    assert "Made with Spark" in Path("report/report.html").read_text()
