"""values: shared values beside NATS's key-value store, in the CPU time of all processes, with both stores on disk.

Ours is a program of a daemon, and the first load is that of a new leaf, which checks signatures and stores its copy.
Theirs is nats-py, whose first load stays in memory. Both write 128 keys at a time. NATS has no ``replace``, so its
program reads all values, and puts those that differ.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from typing import Any, Final

import trio

from bench.apps.servers import DAEMON_OPTIONS, started_nats
from bench.harness.compare import TINY, Run
from bench.harness.environment import family_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client

_TARGETS: Final = {"write": 0.5, "replace": None, "load": 0.25}
_SETTLE_S: Final = 0.3


def _prices(count: int, *, is_changed: bool = False) -> dict[str, int]:
    return {f"sku{number}": number + (is_changed and number % 100 == 0) for number in range(count)}


async def _cpu_s(work: Awaitable[object]) -> float:
    began_s = family_cpu_s()
    await work
    return family_cpu_s() - began_s


async def _ours(count: int) -> list[float]:
    async def load(client: Client) -> None:
        async with client.values("prices", int).follow() as view:
            if len(view) != count or not view.is_current:
                raise WorkerError(f"the leaf has {len(view)} of {count} values")
            await trio.sleep(_SETTLE_S)

    realm = Realm.generate("bench")
    async with ready_daemon(realm, *DAEMON_OPTIONS) as (_, place), Client.open(data_dir=place) as office:
        await office.values("warm", int).replace({"up": 1})
        prices = office.values("prices", int)
        costs = [await _cpu_s(prices.replace(_prices(count, is_changed=each))) for each in (False, True)]
        leaf = ready_daemon(realm, *DAEMON_OPTIONS, "--set", "node.leaf=true")
        async with leaf as (_, place), Client.open(data_dir=place) as shop:
            await shop.connect((await office.listen_addrs())[0])
            async with shop.values("warm", int).follow():
                return [*costs, await _cpu_s(load(shop))]


async def _theirs(url: str, bucket: str, count: int) -> list[float]:
    import nats

    async def write(values: dict[str, int]) -> None:
        async def put() -> None:
            for key, value in work:
                await store.put(key, b"%d" % value)

        work = iter(values.items())
        await asyncio.gather(*(put() for _ in range(128)))

    async def load() -> dict[str, int]:
        watcher, view = await store.watchall(), dict[str, int]()
        while len(view) < count:
            if entry := await watcher.updates(60):
                view[entry.key] = int(entry.value)
        await watcher.stop()
        return view

    async def replace() -> None:
        old = await load()
        await write({key: value for key, value in _prices(count, is_changed=True).items() if old[key] != value})

    connection: Any = await nats.connect(url)  # pyright: ignore[reportUnknownMemberType]
    store = await connection.jetstream().create_key_value(bucket=bucket)
    costs = [await _cpu_s(write(_prices(count))), await _cpu_s(replace()), await _cpu_s(load())]
    await connection.close()
    return costs


async def values(run: Run) -> list[Result]:
    """Measure both sides. Raises WorkerError."""
    results: list[Result] = []
    async with AsyncExitStack() as stack:
        url, _ = started_nats(stack)
        for size in (1_000, 10_000):
            count, ours, theirs = size // 10 if run.effort is TINY else size, list[list[float]](), list[list[float]]()
            for number in range(max(1, run.effort.rounds // 3)):
                ours.append(await _ours(count))
                theirs.append(await trio.to_thread.run_sync(asyncio.run, _theirs(url, f"p{size}-{number}", count)))
            for at, (step, target) in enumerate(_TARGETS.items()):
                mine, other = ([Sample(costs[at]) for costs in side] for side in (ours, theirs))
                results.append(Result(f"values/{size}/{step}/cpu", "seconds", "NATS", mine, other, target=target))
    return results
