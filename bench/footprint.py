"""footprint/…: CPU time of the start of a daemon and commands, the memory of a daemon and a client, and idle costs."""

import os
import resource
import sys
from collections import defaultdict
from collections.abc import AsyncIterator

import trio

from bench.apps import client_memory
from bench.harness.compare import FULL, TINY, Run
from bench.harness.environment import process_cpu_s, process_rss_kb
from bench.harness.report import Result, Sample
from bench.idle import idle_costs
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client

_OPTIONS = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "limits.pubsub_publish_per_s=0")
_FLOOR = "typer, msgspec, h11, tomllib"
"""The libraries with which a command reads its arguments and the configuration, and asks a daemon."""


async def footprint(run: Run) -> list[Result]:
    """Each start beside that of what it cannot do without."""
    took: defaultdict[str, list[Sample]] = defaultdict(list)
    idle: list[Sample] = []
    with_queues: list[Sample] = []
    bare: list[Sample] = []
    with_client: list[Sample] = []
    for _ in range(min(3, run.effort.rounds)):
        async with ready_daemon(Realm.generate("bench"), *_OPTIONS) as (pid, directory):
            took["daemon"].append(Sample(process_cpu_s(pid) * 1e3))
            took["status"].append(await _cpu_ms("-m", "dep2p", "--data-dir", directory, "status"))
            took["command"].append(await _cpu_ms("-m", "dep2p", "--data-dir", directory, "-q", "peer", "ls"))
            idle.append(Sample(process_rss_kb(pid) / 1e3))
            await _cpu_ms("-m", "dep2p", "--data-dir", directory, "-q", "queue", "create", "jobs")
            with_queues.append(Sample(process_rss_kb(pid) / 1e3))
            program = await trio.run_process([sys.executable, client_memory.__file__, directory], capture_stdout=True)
            before_kb, after_kb = map(float, program.stdout.split())
            bare.append(Sample(before_kb / 1e3))
            with_client.append(Sample(after_kb / 1e3))
        took["version"].append(await _cpu_ms("-m", "dep2p", "--version"))
        for module in ("libp2p", "typer", _FLOOR):
            # The package of the sides stands in for the compiled packages without which py-libp2p does not load.
            took[module].append(
                await _cpu_ms("-c", "import bench.sides, libp2p" if module == "libp2p" else f"import {module}")
            )
    starts = [
        Result(f"footprint/{name}", "ms", f"import {module}", took[name], took[module])
        for name, module in (("daemon", "libp2p"), ("status", "typer"), ("command", _FLOOR), ("version", "typer"))
    ]
    return [
        *starts,
        Result("footprint/idle", "MB", "with a queue", idle, with_queues),
        Result("footprint/client", "MB", "asyncio alone", with_client, bare),
        *await _burst(run),
        *await idle_costs(run),
    ]


async def _cpu_ms(*arguments: str) -> Sample:
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    await trio.run_process([sys.executable, *arguments], capture_stdout=True)
    return Sample((sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s) * 1e3)


async def _burst(run: Run) -> list[Result]:
    """A daemon publishes to a node in another process."""
    count, quiet_s = (100, 0) if run.effort == TINY else (100_000, 60 if run.effort == FULL else 20)

    async def bodies() -> AsyncIterator[bytes]:
        body = os.urandom(1_024)
        for _ in range(count):
            yield body

    async with run.crew() as crew:
        address = await (await crew.start("dep2p/topic", "server")).call_text("serve", secret=run.secret)
        realm = Realm.from_psk(bytes.fromhex(run.secret), "bench")
        async with ready_daemon(realm, "--bootstrap", address, *_OPTIONS) as (pid, directory):
            async with Client.open(data_dir=directory) as client, await client.join("bench") as topic:
                with trio.fail_after(60):
                    while not await topic.peers():  # noqa: ASYNC110  (once, of another process)
                        await trio.sleep(0.1)
                idle = [Sample(process_rss_kb(pid) / 1e3)]
                await client.publish_from("bench", bodies())
            peak = [Sample(process_rss_kb(pid) / 1e3)]
            run.load.begin()
            await trio.sleep(quiet_s)
            run.load.end()
            after = [Sample(process_rss_kb(pid) / 1e3)]
    return [
        Result("footprint/burst", "MB", "idle before it", peak, idle),
        Result("footprint/burst/after", "MB", "idle before it", after, idle),
    ]
