"""gateway/TOPICS/BROWSERS/PHASE: the CPU time and memory of a gateway and its server, beside nats-py and NATS.

TOPICS is ``shared`` for one topic that all browsers read, and ``own`` for a topic each. A phase ends when all its
messages have arrived, so a loss ends the benchmark with an error.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.compare import QUICK, TINY, Run
from bench.harness.environment import process_cpu_s, process_rss_kb
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.messaging.daemon import daemon_in, directory_in
from dep2p import Realm

_BROWSERS: Final = (400, 4_000)
_TOPICS: Final = {"shared": "news", "own": "user.{}"}
_MESSAGES: Final = 5
_REPLACED_MAX: Final = 100
_SETTLE_S: Final = 1.0
"""A server batches its commits and announcements, and those belong to the phase that has caused them."""
_PHASE_TIMEOUT_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class _Server:
    place: str
    pid: Callable[[], int]
    restart: Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _Cost:
    server_s: float
    gateway_s: float
    server_kb: float
    gateway_kb: float

    @property
    def sample(self) -> Sample:
        return Sample(1_000 * (self.server_s + self.gateway_s))

    def counts(self, prefix: str) -> dict[str, int]:
        figures = {
            "server_ms": self.server_s * 1_000,
            "server_mb": self.server_kb / 1_000,
            "gateway_mb": self.gateway_kb / 1_000,
        }
        return {prefix + name: round(value) for name, value in figures.items()}


async def gateway(run: Run) -> list[Result]:
    """Measure each phase once, for each number of browsers and of topics. Raises WorkerError."""
    sizes = (10,) if run.effort is TINY else _BROWSERS[:1] if run.effort is QUICK else _BROWSERS
    results: list[Result] = []
    for layout, topic in _TOPICS.items():
        for browsers in sizes:
            ours, theirs = [await _costs(run, side, topic, browsers) for side in ("dep2p", "nats")]
            for phase, cost in ours.items():
                name, counts = f"gateway/{layout}/{browsers}/{phase}", cost.counts("") | theirs[phase].counts("peer_")
                results.append(Result(name, "ms", "nats-py", [cost.sample], [theirs[phase].sample], counts))
    return results


async def _costs(run: Run, side: str, topic: str, browsers: int) -> dict[str, _Cost]:
    async with AsyncExitStack() as stack, run.crew() as crew:
        server = _nats(stack) if side == "nats" else await _daemon(stack)
        program = await crew.start(side, "gateway", "bench.gateway.worker")
        await program.call("connect", place=server.place, topic=topic)

        async def cost_of(command: str, *, restarts: bool = False, **arguments: int) -> _Cost:
            run.load.begin()
            gateway_s, server_s = program.cpu_s(), process_cpu_s(server.pid())
            if restarts:
                await server.restart()
                server_s = 0.0
            await program.call(command, timeout_s=_PHASE_TIMEOUT_S, **arguments)
            await trio.sleep(0 if run.effort is TINY else _SETTLE_S)
            run.load.end()
            used_s = process_cpu_s(server.pid()) - server_s, program.cpu_s() - gateway_s
            return _Cost(*used_s, process_rss_kb(server.pid()), program.rss_kb())

        return {
            "open": await cost_of("open", count=browsers),
            "deliver": await cost_of("deliver", count=_MESSAGES),
            "churn": await cost_of("churn", count=min(browsers, _REPLACED_MAX)),
            "restart": await cost_of("resume", restarts=True),
        }


async def _daemon(stack: AsyncExitStack) -> _Server:
    directory = stack.enter_context(directory_in(Realm.generate("bench")))
    limit = f"limits.pubsub_topics_max={2 * max(_BROWSERS)}"
    start = partial(daemon_in, directory, *DAEMON_OPTIONS, "--set", limit)
    running = await stack.enter_async_context(AsyncExitStack())
    process = await running.enter_async_context(start())

    async def restart() -> None:
        nonlocal process
        process.terminate()
        await process.wait()
        await running.aclose()
        process = await running.enter_async_context(start())

    return _Server(directory, lambda: process.pid, restart)


def _nats(stack: AsyncExitStack) -> _Server:
    try:
        broker = servers.nats(syncs=False)
    except servers.NotInstalledError as error:
        raise WorkerError(str(error)) from None
    stack.callback(broker.remove)
    broker.start()

    async def restart() -> None:
        await trio.to_thread.run_sync(broker.stop)
        await trio.to_thread.run_sync(broker.start)

    return _Server(broker.url, lambda: broker.pid, restart)
