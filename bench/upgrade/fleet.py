"""Two hubs and two MQTT sites are upgraded while readings wait, in either order, and then carry many more."""

import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness.compare import QUICK, TINY, Run
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.harness.servers import free_port
from bench.log.stage import publish_numbers
from bench.upgrade.daemons import WAIT_S, UpgradedDaemon, until
from bench.upgrade.releases import PREVIOUS_RELEASE, THIS_TREE, export_commit
from dep2p import Identity, InviteTerms, Lagged, Realm
from dep2p.client import Client

_PATTERN: Final = "sensors.>"
_BACKLOG: Final = 1_500
"""More than a lane keeps in memory."""
_NATIVE: Final = 20


class _Fleet:
    """Both hubs capture. One durable name reads through all stages."""

    def __init__(self, root: Path) -> None:
        self.hubs = [UpgradedDaemon(root / f"hub{each}") for each in range(2)]
        self._ports = [free_port() for _ in range(2)]
        self.sites = [
            UpgradedDaemon(root / f"site{port}", f"--set=mqtt.listen=127.0.0.1:{port}") for port in self._ports
        ]
        self.clients: dict[UpgradedDaemon, Client] = {}
        self.sent: Counter[str] = Counter()
        self.read: Counter[str] = Counter()

    async def start(self, daemons: list[UpgradedDaemon], tree: Path) -> None:
        for each in daemons:
            await each.stop()
            await each.start(tree)
        for each in daemons:
            await until("the start of a daemon", self.clients[each].healthy)

    async def form(self) -> None:
        admin = self.clients[self.hubs[0]]
        await admin.join_realm(Realm.governed("fleet", admin=await admin.peer_id(), authority=Identity.generate()))
        for each in (self.hubs[1], *self.sites):
            invite = await admin.governance().invite(InviteTerms(is_leaf=each in self.sites))
            await self.clients[each].join_realm(Realm.from_invite(invite).realm)
            await until("an admission", self.clients[each].members)
            if each in self.hubs:
                for hub in self.hubs:
                    await self.clients[hub].queues.of("fleet").create("readings", {"capture": _PATTERN})
        for each in self.sites:
            await until("the announcement of both captures", partial(self._knows_captures, self.clients[each]))

    async def _knows_captures(self, site: Client) -> bool:
        return len((await site.topic_peers("sensors.any")).peers) >= len(self.hubs)

    def _next(self, topic: str, count: int) -> range:
        self.sent[topic] += count
        return range(self.sent[topic] - count, self.sent[topic])

    async def publish(self, count: int) -> None:
        """Have each site accept so many readings of a device, and some of a program."""
        for site, port in zip(self.sites, self._ports, strict=True):
            native = f"sensors.{port}.program"
            for number in self._next(native, _NATIVE):
                await self.clients[site].publish_reliably(native, b"%d" % number, ttl_s=3_600)
            await publish_numbers(port, self._next(f"sensors.{port}.device", count), f"sensors/{port}/device")

    async def fill_backlogs(self) -> None:
        for each in self.hubs:
            await each.stop()
        await self.publish(_BACKLOG)

    async def read_all(self) -> None:
        """Raises WorkerError for a gap, a repeat, a wrong order or a reading that does not come."""
        for each in self.sites:
            await self.clients[each].outbox.flush(timeout_s=10 * WAIT_S)
        async with self.clients[self.hubs[0]].subscribe(_PATTERN, durable="database") as messages:
            with trio.move_on_after(WAIT_S) as silence:
                async for message in messages:
                    if isinstance(message, Lagged) or int(message.body) != self.read[message.topic]:
                        raise WorkerError(f"after {dict(self.read)}, the reader got {message}")
                    self.read[message.topic] += 1
                    if self.read == self.sent:
                        return
                    silence.deadline = trio.current_time() + WAIT_S
        raise WorkerError(f"readings are missing: {dict(self.sent - self.read)}")


async def _upgrade_fleet(root: Path, previous: Path, more: int, *, sites_first: bool) -> Result:
    fleet = _Fleet(root)
    async with AsyncExitStack() as stack:
        for each in (*fleet.hubs, *fleet.sites):
            stack.push_async_callback(each.kill)
            opened = Client.open(data_dir=each.data_dir, call_reconnect_s=WAIT_S)
            fleet.clients[each] = await stack.enter_async_context(opened)
        await fleet.start([*fleet.hubs, *fleet.sites], previous)
        await fleet.form()
        await fleet.publish(1)
        await fleet.read_all()
        for is_first_stage in (True, False):
            await fleet.fill_backlogs()
            if is_first_stage == sites_first:
                await fleet.start(fleet.sites, THIS_TREE)
            await fleet.start(fleet.hubs, previous if is_first_stage and sites_first else THIS_TREE)
            await fleet.read_all()
        await fleet.publish(more // len(fleet.sites))
        await fleet.read_all()
    name = "upgrade/sites-first" if sites_first else "upgrade/hubs-first"
    lost = Sample((fleet.sent - fleet.read).total())
    return Result(name, "lost", "none", [lost], [Sample(0)], {"readings": fleet.sent.total()}, target=1.0)


async def upgrade_fleets(run: Run) -> list[Result]:
    """End with 100,000 readings, or fewer in a short run. Raises WorkerError."""
    more, results = {TINY: 100, QUICK: 10_000}.get(run.effort, 100_000), list[Result]()
    with tempfile.TemporaryDirectory(prefix="dep2p-upgrade-") as release:
        previous = export_commit(PREVIOUS_RELEASE, Path(release))
        for sites_first in (False, True):
            with tempfile.TemporaryDirectory(prefix="dep2p-fleet-") as root:
                results.append(await _upgrade_fleet(Path(root), previous, more, sites_first=sites_first))
    return results
