"""Copying, replaying and indexing a history in which each reading has a real signature of its own.

Each job runs once alone, for its CPU time in all processes, and once beside an author that waits for receipts.
"""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

import nacl.bindings
import trio

from bench.harness.compare import FULL, QUICK, Run
from bench.harness.environment import process_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.hub.envelopes import captured_envelope, message_of
from bench.hub.hub_process import HubProcess
from bench.hub.past import FleetPast, past_rows, write_past
from bench.hub.readings import QUEUE, REALM
from bench.log.stage import WORKER as READER
from bench.log.worker import PATTERN
from dep2p import Identity, Node, Realm
from dep2p.client import Client
from dep2p.gossipsub.codecs.realm_batch import AUTHOR_PREFIX, SIGN_PREFIX
from dep2p.protocols.queues.admin import QueueInfo
from dep2p.protocols.queues.message import decode_row

_CPU_RATIO_MIN: Final = 0.5
_SLOWDOWN_MAX: Final = 2.0
_BARE_ITEMS: Final = 10_000
_POLL_S: Final = 0.25
_RECEIPTS_PER_S: Final = 10
_WATCHED_S: Final = 20
"""Receipts are timed for at most this long, for each second of the effort."""
_JOINING_MAX: Final = 10
_JOB_S_MAX: Final = 1_800


async def long_jobs(run: Run, root: Path) -> list[Result]:
    """Measure the three jobs. Raises WorkerError."""
    async with _prepared_farm(run, root, {FULL: 1_000_000, QUICK: 100_000}.get(run.effort, 300)) as farm:
        results = await farm.costs()
        slowdowns = await farm.slowdowns()
    target = [Sample(_SLOWDOWN_MAX)]
    worst = Result("hub/busy-receipt", "times", "the target", [Sample(max(slowdowns.values()))], target, target=1.0)
    parts = [
        Result(f"hub/busy-receipt/{name}", "times", "the target", [Sample(each)], target)
        for name, each in slowdowns.items()
    ]
    return [*results, worst, *parts]


async def job_costs(run: Run, root: Path, readings: int) -> list[Result]:
    """Measure only the CPU time of a replay and of a copy. Raises WorkerError."""
    async with _prepared_farm(run, root, readings) as farm:
        return await farm.costs()


@asynccontextmanager
async def _prepared_farm(run: Run, root: Path, readings: int) -> AsyncGenerator["_Farm"]:
    farm = _Farm(run, root, readings)
    async with AsyncExitStack() as stack:
        for hub in (farm.first, farm.second, farm.lone):
            stack.push_async_callback(hub.stop, kill=True)
        await farm.prepare()
        yield farm


class _Farm:
    """Two hubs, of which the first has the history of all leaves, and a lone one that has no index."""

    def __init__(self, run: Run, root: Path, readings: int) -> None:
        self._run = run
        self.first = HubProcess(root / "first")
        self.second = HubProcess(root / "second")
        self.lone = HubProcess(root / "lone")
        self._past = FleetPast(readings, 500, time.time())
        self._leaves = [Identity.generate() for _ in range(run.effort.peers)]
        self._signed: list[tuple[bytes, bytes]] = []

    async def prepare(self) -> None:
        await self.first.found()
        invite = await self._invite_leaves(len(self._leaves))
        joining = trio.CapacityLimiter(_JOINING_MAX)

        async def join(number: int) -> None:
            async with joining, _leaf(invite, f"d{number}", self._leaves[number]):
                pass

        async with trio.open_nursery() as nursery:
            for number in range(len(self._leaves)):
                nursery.start_soon(join, number)
        await self.first.stop()
        await trio.to_thread.run_sync(write_past, self.first.folder, self._past, True, self._leaves)
        bare_items = _BARE_ITEMS if self._run.has_peers else 0
        for row in islice(past_rows(self._past, self._leaves[0], 1, self._leaves), bare_items):
            message = message_of(captured_envelope(decode_row(row)), row.body)
            self._signed.append((message.signature + SIGN_PREFIX + message.wire, message.author[len(AUTHOR_PREFIX) :]))
        await self.first.start()
        await self.second.start()
        await self.second.command("realm", "join", "-", stdin=await self.first.invite())
        await self.first.until_idle()

    async def _invite_leaves(self, count: int) -> str:
        return await self.first.invite("--leaf", "--uses", str(count), "--rights", "publish:sensors.{name}.>")

    # CPU time

    async def costs(self) -> list[Result]:
        return [await self._cost("replay", self.replay), await self._cost("copy", self.copy)]

    async def _cost(self, name: str, job: Callable[[], Awaitable[float]]) -> Result:
        """Run a job between two bare loops."""
        before = self._bare_loop()
        with trio.fail_after(_JOB_S_MAX):
            each_s = await job() / self._past.readings
        ours, bare = Sample(1 / each_s, cpu_us=each_s * 1e6), before + self._bare_loop()
        return Result(
            f"hub/{name}", "msg/CPU s", "PyNaCl", [ours], bare, {"readings": self._past.readings}, _CPU_RATIO_MIN
        )

    def _bare_loop(self) -> list[Sample]:
        if not self._run.has_peers:
            return []
        began_s = time.thread_time()
        for signed, key in self._signed:
            nacl.bindings.crypto_sign_open(signed, key)
        return [Sample(len(self._signed) / (time.thread_time() - began_s))]

    def _cpu_s(self) -> float:
        return process_cpu_s(self.first.pid) + process_cpu_s(self.second.pid)

    async def replay(self, durable: str = "database") -> float:
        """Have a new durable handler on the first hub read everything; return the CPU seconds."""
        async with self._run.crew() as crew:
            reader = await crew.start("daemon", "server", READER)
            before_s = self._cpu_s() + reader.cpu_s()
            await reader.call("serve", place=str(self.first.folder), durable=durable)
            if missing := (await reader.call("reach", count=self._past.readings, poll_s=_POLL_S, timeout_s=_JOB_S_MAX))[
                "missing"
            ]:
                raise WorkerError(f"{missing:.0f} stored readings were not replayed")
            return self._cpu_s() + reader.cpu_s() - before_s

    async def copy(self) -> float:
        """Give the second hub the capture; return the CPU seconds until both are idle again."""
        before_s = self._cpu_s()
        await self._copy()
        await self.second.until_idle()
        return self._cpu_s() - before_s

    async def _copy(self) -> None:
        async with self.second.client() as client:
            await client.queues.of(REALM).create(QUEUE, {"capture": PATTERN})
        await _until(self.second, lambda info: info.kept >= self._past.readings)

    # Receipts

    async def slowdowns(self) -> dict[str, float]:
        """Return the median receipt during each job, over that of the same hubs at rest."""
        found: dict[str, float] = {}
        async with _leaf(await self._invite_leaves(1), "live") as leaf:
            usual_s = await self._receipt_s(leaf, trio.sleep_forever)
            await self._delete_copy()
            found["copy"] = await self._receipt_s(leaf, self._copy) / usual_s
            await self._delete_copy()
            usual_s = await self._receipt_s(leaf, trio.sleep_forever)
            found["replay"] = await self._receipt_s(leaf, lambda: self.replay("another")) / usual_s
        found["rebuild"] = await self._rebuild_slowdown()
        return found

    async def _rebuild_slowdown(self) -> float:
        """It takes a hub without leaves, since a start with absent members delays receipts, index or not."""
        hub = self.lone
        await hub.found()
        await hub.stop()
        await trio.to_thread.run_sync(write_past, hub.folder, self._past._replace(readings=3 * self._past.readings))
        await hub.start()
        async with hub.client() as client:
            busy_s = await self._receipt_s(client, partial(_until, hub, lambda info: not info.unindexed))
            await hub.until_idle()
            return busy_s / await self._receipt_s(client, trio.sleep_forever)

    async def _delete_copy(self) -> None:
        async with self.second.client() as client:
            await client.queues.of(REALM).delete(QUEUE)
        await self.second.until_idle()

    async def _receipt_s(self, author: Node | Client, job: Callable[[], Awaitable[object]]) -> float:
        """Publish at random moments, whether or not receipts come, and return their median time."""
        waits_s: list[float] = []
        rng = Random(1)

        async def publish() -> None:
            began_s = trio.current_time()
            await (await author.publish_reliably("sensors.live.temp", b"21.5")).wait()
            waits_s.append(trio.current_time() - began_s)

        async def keep_publishing() -> None:
            while True:
                receipts.start_soon(publish)
                await trio.sleep(rng.expovariate(_RECEIPTS_PER_S))

        async with trio.open_nursery() as receipts, trio.open_nursery() as publishing:
            publishing.start_soon(keep_publishing)
            with trio.move_on_after(self._run.effort.seconds * _WATCHED_S):
                await job()
            publishing.cancel_scope.cancel()
        return median(waits_s)


@asynccontextmanager
async def _leaf(invite: str, name: str, identity: Identity | None = None) -> AsyncGenerator[Node]:
    parsed = Realm.from_invite(invite)
    async with Node.open(listen=[], port_mapping="off", identity=identity, outbox="memory") as node:
        await node.join_realm(parsed.realm.with_bootstrap(parsed.addrs).with_member_name(name))
        while not node.membership().topology.hubs():  # noqa: ASYNC110  (it is admitted within moments)
            await trio.sleep(_POLL_S)
        yield node


async def _until(hub: HubProcess, is_done: Callable[[QueueInfo], bool]) -> None:
    async with hub.client() as client:
        while not is_done(await client.queues.of(REALM).info(QUEUE)):  # noqa: ASYNC110  (another process)
            await trio.sleep(_POLL_S)
