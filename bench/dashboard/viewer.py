"""The cost of one viewer.

Two daemons keep the records of many members, and a program publishes to a topic of each. One of them has a viewer and
many idle queues, whose cost thus counts as the viewer's. They run at the same time, so that the machine's changes of
speed cancel out. The figures are processor time over elapsed time.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import anyio
import msgspec
from anyio.from_thread import BlockingPortal, start_blocking_portal
from playwright.sync_api import Page

from bench.dashboard.browser import chromium
from dep2p import Realm
from dep2p.client import Client
from dep2p.identity import Identity
from dep2p.node.realm.records_file import save_records
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.realm.member_record import LIFE_MS, MemberRecord, seal_record
from dep2p.protocols.realm.record_store import StoredRecord
from dep2p.protocols.realm.statement import MemberStatement

_TICK_S = 0.05
_CREATORS = 32
_SETTINGS = ("node.listen=", "queues.sync=never", "limits.pubsub_publish_per_s=0", "log.level=error")
_WATCH_TASKS = """window.longTasks = [];
new PerformanceObserver(list => longTasks.push(...list.getEntries().map(task => task.duration)))
    .observe({ type: "longtask" })"""


def _member(realm: Realm, number: int) -> StoredRecord:
    """Return the record of a member without an address."""
    identity, now_ms = Identity.generate(), int(time.time() * 1000)
    statement = MemberStatement({"name": f"member-{number}"})
    record = MemberRecord(identity.peer_id, (), 1, now_ms, now_ms + LIFE_MS, statement=statement)
    return StoredRecord(seal_record(record, realm.keys, identity.sign).envelope, True, AddressScope.LOOPBACK)


@dataclass
class _LoadedDaemon:
    client: Client
    folder: Path
    pid: int
    published: int = 0

    async def fill(self, queues: int, members: int) -> None:
        async def create(first: int) -> None:
            for number in range(first, queues, _CREATORS):
                await self.client.queues.create(f"queue-{number}")
                await self.client.queues.create_channel(f"queue-{number}", "workers")

        realm = Realm.generate("team")
        save_records(self.folder / f"members/{realm.realm_id}.cbor", [_member(realm, n) for n in range(members)])
        await self.client.join_realm(realm)
        await self.client.join("load")
        async with anyio.create_task_group() as tasks:
            for first in range(_CREATORS):
                tasks.start_soon(create, first)

    async def publish(self, per_s: int) -> None:
        async def messages() -> AsyncIterator[bytes]:
            due_s = anyio.current_time()
            while True:
                for _ in range(round(per_s * _TICK_S)):
                    self.published += 1
                    yield b"x" * 100
                due_s += _TICK_S
                await anyio.sleep_until(due_s)

        await self.client.publish_from("load", messages(), on_no_peers="ok")

    def busy_s(self) -> float:
        ticks = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def _start(stack: ExitStack, portal: BlockingPortal) -> _LoadedDaemon:
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))
    dep2p = [sys.executable, "-m", "dep2p", "--data-dir", folder]
    daemon = stack.enter_context(subprocess.Popen([*dep2p, "daemon", *(f"--set={each}" for each in _SETTINGS)]))
    stack.callback(daemon.kill)
    subprocess.run([*dep2p, "status", "--wait", "120"], check=True, stdout=subprocess.DEVNULL)
    client = stack.enter_context(portal.wrap_async_context_manager(Client.open(data_dir=folder)))
    return _LoadedDaemon(client, Path(folder), daemon.pid)


def _measure(name: str, page: Page, daemons: Sequence[_LoadedDaemon], seconds: float) -> None:
    session = page.context.new_cdp_session(page)
    session.send("Performance.enable")

    def read() -> list[float]:
        metrics = msgspec.convert(session.send("Performance.getMetrics"), dict[str, list[dict[str, float | str]]])
        values = {each["name"]: float(each["value"]) for each in metrics["metrics"]}
        page_s = values["ThreadTime"], values["TaskDuration"]
        return [time.monotonic(), *(each.busy_s() for each in daemons), *page_s, daemons[0].published]

    before = read()
    page.wait_for_timeout(seconds * 1000)
    took_s, *amounts = (now - then for now, then in zip(read(), before, strict=True))
    viewed, twin, busy, in_tasks, rate = (amount / took_s for amount in amounts)
    longest_ms = page.evaluate("Math.max(50, ...longTasks.splice(0))")
    print(
        f"{name:8} {rate:6,.0f}/s   daemon {viewed:5.1%}, its twin {twin:5.1%}: viewer {viewed - twin:5.1%}"
        f"   main thread {busy:5.1%} (elapsed {in_tasks:.1%}), no task over {longest_ms:.0f} ms",
        flush=True,
    )


def _find(page: Page, link: str, total: int, name: str) -> None:
    """Print the time to open a long table and to find one of its rows."""
    began_s = time.monotonic()
    page.locator(".side").get_by_role("link", name=link).click()
    page.get_by_text(f"1–50 of {total:,}").wait_for()
    opened_s = time.monotonic()
    page.get_by_role("searchbox").fill(name)
    page.wait_for_function("() => document.querySelectorAll('tbody tr').length === 1")
    print(f"{link:8} open in {opened_s - began_s:.2f} s, filtered in {time.monotonic() - opened_s:.2f} s", flush=True)
    page.get_by_role("searchbox").clear()


def measure_viewer(queues: int, members: int, per_s: int, seconds: float) -> None:
    """Print the figures of a followed topic, and of the tables of queues and members, which need over 50 rows."""
    with ExitStack() as stack:
        portal = stack.enter_context(start_blocking_portal())
        daemons = [_start(stack, portal) for _ in range(2)]
        portal.call(daemons[0].fill, queues, members)
        portal.call(daemons[1].fill, 0, members)
        page = stack.enter_context(chromium()).new_page()
        page.set_default_timeout(120_000)
        page.goto(portal.call(daemons[0].client.admin.dashboard_link).url)
        for link in ("Topics", "load"):
            page.get_by_role("link", name=link, exact=True).click()
        print(f"{queues:,} queues, {members:,} members", flush=True)
        for each in daemons:
            stack.callback(portal.start_task_soon(each.publish, per_s).cancel)
        page.get_by_role("button", name="Follow").click()
        page.get_by_text("This is a sample").wait_for()
        page.evaluate(_WATCH_TASKS)
        _measure("Topic", page, daemons, seconds)
        _find(page, "Queues", queues, f"queue-{queues - 1}")
        _measure("Queues", page, daemons, seconds / 2)
        _find(page, "Members", members, f"member-{members - 1}")
