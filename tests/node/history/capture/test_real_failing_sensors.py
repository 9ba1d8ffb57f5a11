"""Real daemons store a fleet's readings in SQLite, through a locked database, wrong bodies and kills."""

import contextlib
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
import threading
import time

import pytest

from bench.upgrade.releases import PREVIOUS_RELEASE, export_commit, python_of
from dep2p.sync import Client
from tests.cli.real_daemons_setup import DEP2P, Person, see_each_other
from tests.compatibility.data_directories.daemons import until

pytestmark = pytest.mark.real

SETTINGS = "--set=node.port_mapping=off", "--set=node.mdns=false"
STORE = """
import asyncio, sqlite3, sys
from dep2p.client import Client

async def main():
    database = sqlite3.connect(sys.argv[1], timeout=0.1, isolation_level=None)
    database.execute("pragma synchronous = off")
    async with Client.open() as client:
        @client.on_message("sensors.>", durable="database", concurrency=16, order_by="topic")
        async def store(reading: tuple[int, int]) -> None:
            database.execute("insert into readings values (?, ?)", reading)

        await client.serve()

asyncio.run(main())
"""


class Fleet(contextlib.ExitStack):
    """A gateway that publishes, a hub that captures, and an office whose program stores the readings."""

    def __init__(self, root, old=(), old_python=None):
        super().__init__()
        self.path = root / "readings.sqlite"
        self.database = self.enter_context(
            contextlib.closing(sqlite3.connect(self.path, timeout=60, isolation_level=None))
        )
        self.database.executescript("pragma journal_mode = wal; create table readings (sensor, value)")
        self._python = old_python if "client" in old else [sys.executable]
        self.gateway, self.hub, self.office = self.members = [
            self.enter_context(Person(root, name, [*old_python, *DEP2P[1:]] if name in old else DEP2P))
            for name in ("gateway", "hub", "office")
        ]

    def start(self):
        for each in self.members:
            each.start(*SETTINGS)
            each.keep_port()
        self.hub.run("realm", "new", "team")
        for each in (self.gateway, self.office):
            each.run("realm", "join", "-", data=self.hub.run("realm", "invite", "team").stdout)
        see_each_other(*self.members)
        self.hub.run("queue", "create", "readings", "--realm", "team", "--capture", "sensors.>")
        self.client = self.enter_context(Client(data_dir=self.gateway.directory, call_reconnect_s=60))
        self.start_program()

    def start_program(self):
        command = [*self._python, "-c", STORE, self.path]
        self.program = subprocess.Popen(command, env=self.office.environment, stderr=subprocess.DEVNULL)
        self.office.children.append(self.program)

    def publish(self, sensor, body):
        self.client.publish_reliably(f"sensors.s{sensor}", body)

    def stored(self):
        return self.database.execute("select count(*) from (select distinct * from readings)").fetchone()[0]

    def last_values(self):
        return [value for value, _ in self.database.execute("select value, max(rowid) from readings group by sensor")]

    def failed(self):
        asking = self.office if self.hub.program != DEP2P else self.hub  # the old command has no count
        words = "queue", "durable", "failed", "readings", "database", "--realm", "team", "-n", "9999"
        return asking.json(*words)["messages"]

    @contextlib.contextmanager
    def locked(self):
        self.database.execute("begin exclusive")
        yield
        self.database.execute("commit")


@pytest.mark.long
@pytest.mark.timeout(1_500)
def test_every_good_reading_is_stored_and_each_sensors_newest_is_last(tmp_path):
    def publish(fleet, values):
        for value in values:
            for sensor in range(16):
                fleet.publish(sensor, (sensor, value))
            if 1_000 <= value < 3_000:
                fleet.publish(7, "n/a")

    with Fleet(tmp_path) as fleet:
        fleet.start()
        for part, member in enumerate([None, fleet.office, fleet.hub, None, fleet.gateway]):
            values = range(part * 1_250, (part + 1) * 1_250)
            if member is None:  # for longer than the program retries by itself
                with fleet.locked():
                    until_s = time.monotonic() + 75
                    publish(fleet, values)
                    threading.Event().wait(until_s - time.monotonic())
                    if part:
                        fleet.program.kill()
                        fleet.start_program()
            else:
                publish(fleet, values)
                member.kill(signal.SIGKILL)
                member.start(*SETTINGS)
        until(lambda: time.sleep(1) or fleet.stored() == 100_000, "all are stored", 600)
        until(lambda: fleet.last_values() == [6_249] * 16, "the repeats have ended")

        def findings():
            return fleet.office.run("check", expect=None).stdout

        until(lambda: time.sleep(5) or "set aside 2,000 failed messages" in findings(), "check warns", 400)
        text = findings()
        assert "and the rest flows" in text and fleet.last_values() == [6_249] * 16
        assert {(each["topic"], each["excerpt"]) for each in fleet.failed()} == {("sensors.s7", "n/a")}
        listing, dropping = (shlex.split(each)[1:] for each in re.findall("`(.*?)`", text))
        assert fleet.office.run(*listing).stdout.count("n/a") == 1_000
        assert "dropped: 2,000" in fleet.office.run(*dropping, "--yes").stderr
        until(lambda: fleet.office.run("check", expect=None).returncode == 0, "check is green")


@pytest.mark.timeout(300)
@pytest.mark.long_except("none")
@pytest.mark.parametrize("old", ["none", "client", "office", "hub", "client+office"])
def test_wrong_bodies_and_a_locked_database_beside_the_previous_release(tmp_path, old):
    python = python_of(export_commit(PREVIOUS_RELEASE, tmp_path / "release")) if old != "none" else None
    with Fleet(tmp_path, old.split("+"), python) as fleet:
        fleet.start()
        for value in range(20):
            fleet.publish(0, (0, value) if value % 5 else "n/a")
        until(lambda: fleet.stored() == 16 and len(fleet.failed()) == 4, "the good ones are stored")
        fleet.program.kill()
        with fleet.locked():
            fleet.start_program()
            for value in range(20, 30):
                fleet.publish(0, (0, value))
        until(lambda: fleet.stored() == 26 and fleet.last_values() == [29], "the later ones are stored")
        assert (
            fleet.hub.json("queue", "durable", "drop", "readings", "database", "--realm", "team", "--yes")["dropped"]
            == 4
        )
        fleet.publish(0, (0, 30))
        until(lambda: fleet.stored() == 27 and not fleet.failed(), "the reader goes on")
