"""A shop of plain calls loses no order through outages, restarts and kills of real daemons and programs."""

import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from dep2p import Realm
from dep2p.sync import Client
from tests.daemon.processes import DaemonProcess

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(1_500)]

BATCH = 1_000
PROGRAM = """
import asyncio, pathlib, sys
from dep2p.client import Client

role, home, *numbers = sys.argv[1:]
folder = pathlib.Path(home).parent
log = (folder / f"{role}.log").open("a", buffering=1)

async def main():
    async with Client.open(data_dir=home) as client:
        async def note(order: str):
            if role == "audit" and (folder / "database is down").exists():
                raise ConnectionError("the database is down")
            if role == "packer":
                await client.publish_reliably("shop.packed", order)
            print(order, file=log)

        async def place(order):
            await client.publish_reliably("shop.placed", order)
            print(order, file=log)

        if role == "till":
            for start in range(0, len(numbers), 20):
                await asyncio.gather(*map(place, numbers[start : start + 20]))
                await asyncio.sleep(0.05)
            return
        topic = "shop.packed" if role == "courier" else "shop.placed"
        durable = role if role in ("audit", "courier") else None
        client.on_message(topic, durable=durable, concurrency=64 if role == "packer" else 1)(note)
        await client.handlers_ready()
        print("ready", flush=True)
        await client.serve()

asyncio.run(main())
"""
HOMES = {"till": "shop", "audit": "office", "display": "office", "packer": "office", "courier": "shop"}
READERS = ("audit", "display", "packer", "courier")


def until(is_true, within_s=300):
    deadline_s = time.monotonic() + within_s
    while not is_true():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)


class Shop(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.addrs = {}
        self.folder, self.daemons, self.programs, self.placed = folder, {}, {}, 0

    def boot(self, name):
        """A night is 30 s here. That setting prevents no loss: it only ends the wait of receipts sooner."""
        settings = "node.port_mapping=off", "limits.pubsub_absent_subscriber_s=30"
        self.daemons[name] = DaemonProcess(
            self.folder / name,
            "--listen",
            self.addrs.get(name, "/ip4/127.0.0.1/tcp/0"),
            *(f"--set={each}" for each in settings),
        )
        self.callback(self.daemons[name].close)
        self.daemons[name].wait_ready()
        with self.client(name) as client:
            self.addrs[name] = str(client.listen_addrs()[0]).partition("/p2p/")[0]

    def client(self, name):
        return Client(data_dir=self.folder / name)

    def start(self, role, *numbers):
        (script := self.folder / f"{role}.py").write_text(PROGRAM)
        command = [sys.executable, script, role, self.folder / HOMES[role], *map(str, numbers)]
        program = self.programs[role] = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.callback(program.kill)
        assert role == "till" or program.stdout.readline() == b"ready\n"

    def end(self, role, number=signal.SIGTERM):
        self.programs[role].send_signal(number)
        self.programs[role].wait()

    def lacking(self, role):
        log = self.folder / f"{role}.log"
        return set(range(self.placed)) - set(map(int, log.read_text().split() if log.exists() else ()))

    def begin_batch(self):
        self.placed += BATCH
        self.start("till", *sorted(self.lacking("till")))
        until(lambda: len(self.lacking("till")) < BATCH * 0.8)

    def finish_batch(self):
        """A till whose call has failed places the orders again that were not accepted."""
        self.programs["till"].wait()
        if rest := self.lacking("till"):
            self.start("till", *sorted(rest))
            assert self.programs["till"].wait() == 0

    def findings(self):
        found = []
        for name in self.daemons:
            with self.client(name) as client:
                found += [each.text for each in client.admin.monitor().attention if each.kind != "loop_blocked"]
        return found


@pytest.mark.parametrize("reboot_s", [70, 600])
def test_a_shop_loses_none_of_ten_thousand_orders(tmp_path, reboot_s):
    with Shop(tmp_path) as shop:
        realm, addrs = Realm.generate("shop"), []
        for name in ("hub", "shop", "office"):
            shop.boot(name)
            with shop.client(name) as client:
                client.join_realm(realm, addrs)
                addrs += client.listen_addrs()
        with shop.client("hub") as client:
            until(lambda: [each.state for each in client.members()] == ["up", "up"])
            client.queues.of("shop").create("events", {"capture": "shop.>"})
        for role in READERS:
            shop.start(role)

        shop.begin_batch()
        (tmp_path / "database is down").touch()
        time.sleep(20)
        (tmp_path / "database is down").unlink()
        shop.finish_batch()

        shop.begin_batch()
        shop.end("display")
        time.sleep(5)
        shop.start("display")
        shop.finish_batch()

        for name, number in [("office", signal.SIGTERM), *((each, signal.SIGKILL) for each in shop.daemons)]:
            shop.begin_batch()
            shop.daemons[name].end(number)
            shop.boot(name)
            shop.finish_batch()

        shop.begin_batch()
        for role in READERS:
            shop.end(role, signal.SIGKILL)
            shop.start(role)
        shop.finish_batch()

        shop.begin_batch()
        shop.end("till", signal.SIGKILL)
        shop.finish_batch()

        shop.daemons["hub"].end()
        back_s = time.monotonic() + reboot_s
        shop.begin_batch()
        shop.finish_batch()
        for role in ("audit", "display", "packer"):
            shop.end(role)
        shop.daemons["office"].end()
        time.sleep(40)
        shop.begin_batch()
        shop.finish_batch()
        time.sleep(max(0, back_s - time.monotonic()))
        shop.boot("hub")
        shop.boot("office")
        for role in ("display", "packer", "audit"):
            shop.start(role)

        assert shop.placed == 10_000
        until(lambda: not any(map(shop.lacking, READERS)))
        with suppress(AssertionError):
            until(lambda: not shop.findings(), within_s=60)
        assert shop.findings() == []
