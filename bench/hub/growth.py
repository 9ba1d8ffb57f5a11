"""A hub with ten times the history of another: its file, its start after a kill, its memory, and a rare topic."""

import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from bench.harness.compare import FULL, QUICK, Run, alternate
from bench.harness.environment import process_cpu_s, process_rss_kb
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.hub.hub_process import HubProcess
from bench.hub.past import RARE_PERIOD_S, RARE_TOPIC, FleetPast, write_past
from bench.hub.readings import QUEUE, REALM
from dep2p import HistoryGap

_STORED_BYTES_MAX: Final = 130.0
_GROWTH_MAX: Final = 1.3
_SHORT_S: Final = 6_000
"""The shorter history lasts this long: in the full run, that is 500 readings a second."""
_HOUR_S: Final = 3_600
_READS: Final = 5
_WEEK_S: Final = 7 * 86_400


class Restart(NamedTuple):
    """The start after a kill up to the first receipt, the memory then, and the read of a rare topic."""

    start: Sample
    memory: Sample
    rare: Sample


async def long_history(run: Run, root: Path, readings: int = 0) -> list[Result]:
    """Compare hubs with so many readings, and with ten times as many. Raises WorkerError."""
    readings = readings or {FULL: 3_000_000, QUICK: 50_000}.get(run.effort, 1_000)
    hubs = {
        FleetPast(count, readings / _SHORT_S, time.time()): HubProcess(root / str(count))
        for count in (10 * readings, readings)
    }
    async with AsyncExitStack() as stack:
        sizes: list[float] = []
        for past, hub in hubs.items():
            stack.push_async_callback(hub.stop, kill=True)
            sizes.append(await prepare_hub(hub, past))
        long, short = await alternate(run, [partial(restart, hub, past) for past, hub in hubs.items()])
    parts = [
        Result(f"hub/growth/{name}", unit, "a tenth", [each[at] for each in long], [each[at] for each in short])
        for at, (name, unit) in enumerate(zip(Restart._fields, ("ms", "MB", "ms"), strict=True))
    ]
    worst, counts = Sample(max(1 / each.ratio for each in parts)), {"readings": 10 * readings}
    return [
        Result("hub/stored", "B", "the target", [Sample(sizes[0])], [Sample(_STORED_BYTES_MAX)], counts, 1.0),
        Result("hub/growth", "times", "the target", [worst], [Sample(_GROWTH_MAX)], counts, 1.0),
        *parts,
    ]


async def prepare_hub(hub: HubProcess, past: FleetPast) -> float:
    """Give a hub its history, and a bound by which each new reading removes one. Return the file's bytes for each."""
    await hub.found()
    await hub.stop()
    await trio.to_thread.run_sync(write_past, hub.folder, past)
    await hub.start()
    await hub.until_idle()
    async with hub.client() as client:
        kept = past.readings - past.readings // 64
        await client.queues.of(REALM).set_retention(QUEUE, retention_s=_WEEK_S, retention_items=kept)
    await hub.until_idle()
    await hub.stop()
    return hub.file.stat().st_size / past.readings


async def restart(hub: HubProcess, past: FleetPast) -> Restart:
    """Start a stopped hub, measure it, and kill it. Raises WorkerError."""
    began_s = trio.current_time()
    await hub.start()
    async with hub.client() as client:
        await (await client.publish_reliably("sensors.hub.state", b"up")).wait()
    start = Sample((trio.current_time() - began_s) * 1e3, cpu_us=process_cpu_s(hub.pid) * 1e6)
    reads = sorted([await _read_rare(hub, past) for _ in range(_READS)], key=lambda each: each.value)
    memory = Sample(process_rss_kb(hub.pid) / 1e3)
    await hub.stop(kill=True)
    return Restart(start, memory, reads[_READS // 2])


async def _read_rare(hub: HubProcess, past: FleetPast) -> Sample:
    async with hub.client() as client:
        began_s, cpu_s = trio.current_time(), process_cpu_s(hub.pid)
        with trio.fail_after(_HOUR_S / 10):
            async with client.subscribe(RARE_TOPIC, since_s=time.time() - past.until_s + _HOUR_S) as messages:
                for _ in range(_HOUR_S // RARE_PERIOD_S):
                    if isinstance(await anext(messages), HistoryGap):
                        raise WorkerError("the last hour of the rare topic has a gap")
        return Sample((trio.current_time() - began_s) * 1e3, cpu_us=(process_cpu_s(hub.pid) - cpu_s) * 1e6)
