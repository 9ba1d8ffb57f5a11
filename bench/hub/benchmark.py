"""hub: what lone readings from 100 leaves cost the hub that captures them for a durable reader, beside JetStream.

Ours checks a signature for each reading, encrypts, and waits for its disk; JetStream's defaults do none of these.
"""

import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench.apps.servers import started_nats
from bench.harness.compare import TINY, Pair, Run, alternate
from bench.harness.environment import process_cpu_s
from bench.harness.processes import Crew, WorkerError
from bench.harness.report import Result, Sample
from bench.hub.growth import long_history
from bench.hub.hub_process import HubProcess
from bench.hub.long_jobs import long_jobs
from bench.log.stage import WORKER as READER

_WRITTEN_BYTES_MAX: Final = 6_000.0
_SECONDS: Final = 8
"""Of a round, for each second of the effort."""


class _Round(NamedTuple):
    """The cost of a reading at the hub."""

    cpu_s: float
    written_bytes: float
    per_s: float
    p50_ms: float


async def hub(run: Run) -> list[Result]:
    """Measure all cases. Raises WorkerError."""
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as root:
        return [
            *await lone_readings(run, Path(root)),
            *await long_history(run, Path(root)),
            *await long_jobs(run, Path(root)),
        ]


async def lone_readings(run: Run, root: Path) -> list[Result]:
    """Measure the CPU time and the written bytes. Raises WorkerError."""
    daemon, count = HubProcess(root / "hub"), run.effort.peers
    scale = count / 100 if run.effort is TINY else 1
    async with AsyncExitStack() as stack, run.crew() as crew:
        stack.push_async_callback(daemon.stop, kill=True)
        await daemon.found()
        terms = "--leaf", "--uses", str(count), "--rights", "publish:sensors.{name}.>"
        invite = await daemon.invite(*terms)
        url, pid = started_nats(stack)
        ours = await _fleet(crew, "daemon", (str(daemon.folder), invite), count, daemon.pid)
        theirs = await _fleet(crew, "nats", (url, url), count, pid)
        busy = await alternate(run, [partial(_measure, each, 1_000 * scale, run) for each in (ours, theirs)])
        (calm,) = await alternate(run, [partial(_measure, ours, 200 * scale, run)])
    rates = [[Sample(1 / each.cpu_s, each.p50_ms, cpu_us=each.cpu_s * 1e6) for each in side] for side in busy]
    written = Sample(sum(each.written_bytes for each in calm) / len(calm), median(each.p50_ms for each in calm))
    return [
        Result("hub/readings", "msg/CPU s", "JetStream", rates[0], rates[1], _reached(busy[0]), 0.3),
        Result("hub/written", "B", "the target", [written], [Sample(_WRITTEN_BYTES_MAX)], _reached(calm), 1.0),
    ]


def _reached(rounds: list[_Round]) -> dict[str, int]:
    """On a slow machine, the leaves send less than they should."""
    return {"sent_per_s": round(median(each.per_s for each in rounds))}


async def _fleet(crew: Crew, way: str, places: tuple[str, str], count: int, pid: int) -> Pair:
    reader, devices = await crew.start(way, "server", READER), await crew.start(way, "client", "bench.hub.worker")
    await reader.call("serve", place=places[0])
    await devices.call("connect", place=places[1], count=count, timeout_s=300)
    return Pair(reader, devices, (pid,))


def _written_bytes(pid: int) -> int:
    """Return the bytes that a process has sent to disks, in whole pages of the cache."""
    return int(dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())["write_bytes"])


async def _measure(pair: Pair, per_s: float, run: Run) -> _Round:
    (pid,) = pair.broker_pids
    cpu_s, written = process_cpu_s(pid), _written_bytes(pid)
    sent = await pair.client.call("send", per_s=per_s, seconds=run.effort.seconds * _SECONDS)
    count = int(sent["count"])
    if missing := (await pair.server.call("reach", count=count))["missing"]:
        raise WorkerError(f"{missing:.0f} of {count} acknowledged readings did not arrive")
    cpu_s, written = process_cpu_s(pid) - cpu_s, _written_bytes(pid) - written
    return _Round(cpu_s / count, written / count, count / sent["seconds"], sent["p50_ms"])
