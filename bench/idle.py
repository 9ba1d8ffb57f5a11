"""footprint/idle/…: the CPU time and wake-ups of a daemon that has nothing to do, beside nats-server with JetStream.

The daemon has no members, and then 30 connected ones. The server has as many connected clients.
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from bench.apps.servers import DAEMON_OPTIONS, started_nats
from bench.harness.compare import TINY, Run
from bench.harness.environment import process_cpu_s
from bench.harness.report import Result, Sample
from bench.messaging.daemon import ready_daemon
from dep2p import Node, Realm
from dep2p.client import Client

_MEMBERS: Final = 30
_SETTLE_S: Final = 20.0
"""A daemon that has just started, or has just met members, is not idle yet."""
_ROUND_EFFORTS: Final = 12
"""A round lasts so many times the effort's seconds, so that it includes the timers of several seconds."""


async def idle_costs(run: Run) -> list[Result]:
    """Measure both processes at the same time. Raises WorkerError."""
    realm = Realm.generate("bench")
    async with AsyncExitStack() as stack:
        pid, directory = await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS))
        async with Client.open(data_dir=directory) as client:
            address = (await client.listen_addrs())[0]
        url, nats_pid = started_nats(stack) if run.has_peers else ("", 0)
        pids = [pid, nats_pid] if url else [pid]
        results = await _measure(run, "alone", pids)
        for _ in range(run.effort.peers if run.effort == TINY else _MEMBERS):
            member = Node.open(realm, listen=["/ip4/127.0.0.1/tcp/0"], bootstrap=[address], port_mapping="off")
            await stack.enter_async_context(member)
            if url:
                connection = await trio.open_tcp_stream("127.0.0.1", urlsplit(url).port or 0)
                await (await stack.enter_async_context(connection)).send_all(b'CONNECT {"verbose":false}\r\n')
        return results + await _measure(run, "members", pids)


async def _measure(run: Run, name: str, pids: Sequence[int]) -> list[Result]:
    await trio.sleep(0 if run.effort == TINY else _SETTLE_S)
    shares: list[list[Sample]] = [[], []]
    wakes: list[list[Sample]] = [[], []]
    for _ in range(run.effort.rounds):
        before = [(process_cpu_s(pid), _wake_ups(pid)) for pid in pids]
        run.load.begin()
        await trio.sleep(seconds := run.effort.seconds * _ROUND_EFFORTS)
        run.load.end()
        for side, (pid, (cpu_s, woken)) in enumerate(zip(pids, before, strict=True)):
            shares[side].append(Sample((process_cpu_s(pid) - cpu_s) / seconds * 100))
            wakes[side].append(Sample((_wake_ups(pid) - woken) / seconds))
    return [
        Result(f"footprint/idle/{name}/cpu", "%", "NATS", shares[0], shares[1]),
        Result(f"footprint/idle/{name}/wake-ups-per-s", "times", "NATS", wakes[0], wakes[1]),
    ]


def _wake_ups(pid: int) -> int:
    """Return how often the living threads of a process have gone to sleep."""
    total = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        try:
            lines = status.read_text().splitlines()
        except OSError:  # the thread has ended meanwhile
            continue
        total += next(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches"))
    return total
