"""Readings wait at a site while its hub is down, through two kills of the site, and then all arrive in order."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness.compare import QUICK, TINY, Run
from bench.harness.environment import process_rss_kb
from bench.harness.report import Result, Sample
from bench.harness.servers import free_port
from bench.log.stage import WORKER, create_capture, publish_numbers
from bench.messaging.daemon import daemon_in, directory_in
from dep2p import Realm
from dep2p.client import Client

_GROWTH_MB_MAX: Final = 30
_WARM_UP: Final = 100
_STEP: Final = 20_000


class _WatchedDaemon:
    """A daemon that is started several times, and its largest size."""

    def __init__(self, directory: str, *options: str) -> None:
        self.directory = directory
        self._options = (*DAEMON_OPTIONS, *options)
        self.start_s = 0.0
        self.peak_kb = 0.0

    @asynccontextmanager
    async def until_killed(self) -> AsyncGenerator[None]:
        began_s = trio.current_time()
        async with daemon_in(self.directory, *self._options) as process, trio.open_nursery() as nursery:
            self.start_s = trio.current_time() - began_s
            nursery.start_soon(self._watch, process.pid)
            yield
            nursery.cancel_scope.cancel()
            process.kill()

    async def _watch(self, pid: int) -> None:
        while True:
            self.peak_kb = max(self.peak_kb, process_rss_kb(pid))
            await trio.sleep(0.2)


async def backlog(run: Run) -> list[Result]:
    """Measure with a million readings, or fewer in a short run. Raises WorkerError."""
    count = {TINY: 2_000, QUICK: 200_000}.get(run.effort, 1_000_000)
    realm, port = Realm.generate("bench"), free_port()
    with directory_in(realm) as first, directory_in(realm) as second:
        site, hub = _WatchedDaemon(first, f"--set=mqtt.listen=127.0.0.1:{port}"), _WatchedDaemon(second)
        async with site.until_killed():
            async with hub.until_killed():
                await create_capture(hub.directory, site.directory)
                await publish_numbers(port, range(_WARM_UP))
                await trio.sleep(1)
            site_kb, hub_kb = site.peak_kb, hub.peak_kb
            await publish_numbers(port, range(_WARM_UP, count // 10))
        async with site.until_killed():
            tenth_s = site.start_s
            await publish_numbers(port, range(count // 10, count))
        async with site.until_killed(), hub.until_killed():
            lost = await _read_all(run, site.directory, hub.directory, count)
    grown = {"site_kb": round(site.peak_kb - site_kb), "hub_kb": round(hub.peak_kb - hub_kb)}
    most = [Sample(max(grown.values()) / 1_024)]
    return [
        Result("log/backlog-memory", "MB", "the bound", most, [Sample(_GROWTH_MB_MAX)], grown),
        Result("log/backlog-start", "seconds", "a tenth of it", [Sample(site.start_s)], [Sample(tenth_s)]),
        Result("log/lost", "lost", "none", [Sample(lost)], [Sample(0)], {"readings": count}, target=1.0),
    ]


async def _read_all(run: Run, site: str, hub: str, count: int) -> float:
    """Return how many readings are missing, repeated or out of order."""
    async with run.crew() as crew, Client.open(data_dir=hub) as there, Client.open(data_dir=site) as here:
        await here.connect((await there.listen_addrs())[0])
        reader, misplaced = await crew.start("daemon", "server", WORKER), 0.0
        await reader.call("serve", place=hub, is_numbered=True)
        for left in range(count, 0, -_STEP):
            done = await reader.call("reach", count=min(left, _STEP))
            misplaced = done["misplaced"]
            if done["missing"]:
                return misplaced + done["missing"] + max(0, left - _STEP)
        return misplaced
