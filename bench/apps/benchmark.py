"""apps/WAY/WORK: what an ordinary program gets, beside the same program on nats-py and nats-server.

One-way work ends when the far program has handled all of it. The queue has one node between producers and worker, as
JetStream has one server. Ours waits for the disk; JetStream, with its default settings, does not.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, NamedTuple

from bench.apps.batches import batches
from bench.apps.readings import readings
from bench.apps.servers import DAEMON_OPTIONS, started_nats
from bench.harness.compare import Pair, Run, alternate
from bench.harness.processes import Crew
from bench.harness.report import Result, Sample
from bench.messaging.daemon import directory_in, ready_daemon
from dep2p import Realm

_WORKER: Final = "bench.apps.worker"


class _Work(NamedTuple):
    """One of the `Calls`, and the number of tasks that make it."""

    call: str
    tasks: int
    size_bytes: int = 100


_WORKS: Final = {
    "request/1": _Work("request", 1),
    "request/64": _Work("request", 64),
    "suspending/1": _Work("request_suspending", 1),
    "suspending/64": _Work("request_suspending", 64),
    "any/1": _Work("request_any", 1),
    "any/64": _Work("request_any", 64),
    "publish": _Work("publish", 1),
    "queue": _Work("put", 64),
}
_BODY_WORKS: Final = {
    "10kB/request/1": _Work("request_suspending", 1, 10_000),
    "10kB/request/64": _Work("request_suspending", 64, 10_000),
    "10kB/publish": _Work("publish", 1, 10_000),
    "typed/request/1": _Work("request_typed", 1),
    "typed/request/64": _Work("request_typed", 64),
    "typed/publish": _Work("publish_typed", 1),
}
_TARGETS: Final = {
    "daemon": {"request/1": 0.4, "request/64": 0.5, "publish": 0.6, "queue": 0.5},
    "embedded": {"request/1": 1.0, "request/64": 1.0, "publish": 0.6, "queue": 0.8},
    "sync": {"request/1": 0.9},
}
_OWN_PEERS: Final = {"sync": "daemon"}
"""Ways that are compared with another of our ways, the asyncio client, in place of nats-py."""


async def apps(run: Run) -> list[Result]:
    """Measure each work in each way. Raises WorkerError."""
    return await calls(run) + await batches(run) + await readings(run)


async def calls(run: Run) -> list[Result]:
    """Measure requests, publishes and a queue with bodies of 100 bytes. Raises WorkerError."""
    return await _in_each_way(run, "apps", _WORKS)


async def bodies(run: Run) -> list[Result]:
    """Do the requests and publishes of `apps` with large bodies, and with typed ones. Raises WorkerError."""
    return await _in_each_way(run, "bodies", _BODY_WORKS)


async def _in_each_way(run: Run, title: str, works: Mapping[str, _Work]) -> list[Result]:
    results: list[Result] = []
    async with AsyncExitStack() as stack, run.crew() as crew:
        pairs = {"nats-py": await on_nats(crew, stack)} if run.has_peers else {}
        pairs |= {way: await start(crew, stack) for way, start in _WAYS.items()}
        for name, work in works.items():
            measures = [partial(_measure, pair, work, run.effort.seconds) for pair in pairs.values()]
            by_way = dict(zip(pairs, await alternate(run, measures), strict=True))
            theirs = by_way.pop("nats-py", [])
            for way, samples in by_way.items():
                peer, other = ("asyncio client", by_way[_OWN_PEERS[way]]) if way in _OWN_PEERS else ("nats-py", theirs)
                results.append(
                    Result(f"{title}/{way}/{name}", "1/s", peer, samples, other, target=_TARGETS[way].get(name))
                )
    return sorted(results, key=lambda result: result.name.split("/")[1])


async def _measure(pair: Pair, work: _Work, seconds: float) -> Sample:
    before_s = pair.cpu_s()
    done = await pair.client.call("repeat", seconds=seconds, **work._asdict())
    if not work.call.startswith("request"):
        done |= await pair.server.call("reach", count=int(done["count"]))
    cpu_us = (pair.cpu_s() - before_s) / done["count"] * 1e6
    return Sample(done["count"] / (done["ended_s"] - done["began_s"]), cpu_us=cpu_us)


async def _pair(crew: Crew, way: str, places: tuple[str, str], pids: tuple[int, ...]) -> Pair:
    """Start both programs. ``places``: where the server and the caller connect; the queue is at the server's."""
    server, client = [await crew.start(way, role, _WORKER) for role in ("server", "client")]
    address = await server.call_text("serve", place=places[0])
    await client.call("connect", place=places[1], server=address, broker=places[0])
    return Pair(server, client, pids)


async def on_nats(crew: Crew, stack: AsyncExitStack) -> Pair:
    """Start nats-server and both programs. Raises WorkerError."""
    url, pid = started_nats(stack)
    return await _pair(crew, "nats", (url, url), (pid,))


async def on_daemons(crew: Crew, stack: AsyncExitStack, way: str = "daemon") -> Pair:
    """Start two daemons and a program for each."""
    realm = Realm.generate("bench")
    first, second = [await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS)) for _ in range(2)]
    return await _pair(crew, way, (first[1], second[1]), (first[0], second[0]))


async def _embedded(crew: Crew, stack: AsyncExitStack) -> Pair:
    realm = Realm.generate("bench")
    first, second = [stack.enter_context(directory_in(realm)) for _ in range(2)]
    return await _pair(crew, "embedded", (first, second), ())


_WAYS: Final[dict[str, Callable[[Crew, AsyncExitStack], Awaitable[Pair]]]] = {
    "daemon": on_daemons,
    "sync": partial(on_daemons, way="sync"),
    "embedded": _embedded,
}
