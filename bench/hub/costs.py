"""What rare steps cost a hub with a long history: ``python -m bench.hub.costs [READINGS]``.

It generates the history, 30 million readings by default, and lets the hub index it. It then prints the hub's CPU time
for each step. The temporary folder needs three times the size of the history, which is 3.3 GB by default.
"""

import argparse
import resource
import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import trio

from bench.harness.environment import process_cpu_s
from bench.harness.report import Sample
from bench.hub.growth import prepare_hub, restart
from bench.hub.hub_process import HubProcess
from bench.hub.past import FleetPast
from bench.hub.readings import QUEUE, REALM

_READINGS_MIN: Final = 20_000
_READINGS_PER_S: Final = 500
_HISTORY_S_MIN: Final = 6_000
"""Fewer readings come more slowly, since one step reads their last hour."""


def _show(step: str, cpu_s: float, remark: str = "") -> None:
    print(f"{step}: {cpu_s:.2f} s{remark and ', '}{remark}", flush=True)


def _cpu_s(sample: Sample) -> float:
    assert sample.cpu_us is not None
    return sample.cpu_us / 1e6


def _commands_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


async def _show_start(hub: HubProcess, past: FleetPast) -> None:
    await restart(hub, past)  # it ends with a kill
    start, memory, rare = await restart(hub, past)
    _show("from a start after a kill to the first receipt", _cpu_s(start), f"{memory.value:.0f} MB resident")
    _show("reading one rare topic's last hour", _cpu_s(rare))


async def _show_command(hub: HubProcess, step: str, *words: str) -> None:
    await hub.until_idle()
    hub_s, commands_s = process_cpu_s(hub.pid), _commands_cpu_s()
    await hub.command(*words)
    _show(step, process_cpu_s(hub.pid) - hub_s, f"and {_commands_cpu_s() - commands_s:.2f} s in the command")


async def _show_lost_index(hub: HubProcess) -> None:
    await hub.stop()
    with closing(sqlite3.connect(hub.file)) as db, db:
        db.execute("delete from index_pages")
    await hub.start()
    async with hub.client() as client:
        await (await client.publish_reliably("sensors.hub.state", b"up")).wait()
        cpu_s = process_cpu_s(hub.pid)
        unindexed = (await client.queues.of(REALM).info(QUEUE)).unindexed
    _show("the first receipt after the loss of the whole index", cpu_s, f"with {unindexed:,} readings still to index")


async def show_costs(root: Path, readings: int) -> None:
    """Print a line for each step. Raises WorkerError."""
    hub = HubProcess(root / "hub")
    past = FleetPast(readings, min(_READINGS_PER_S, readings / _HISTORY_S_MIN), time.time())
    try:
        size_bytes = await prepare_hub(hub, past) * readings
        print(f"{readings:,} readings in {size_bytes / 1e9:.2f} GB", flush=True)
        await _show_start(hub, past)
        await hub.start()
        await _show_command(hub, "queue backup", "queue", "backup", str(root / "backup.sqlite"))
        consume = ("queue", "consume", QUEUE, "new", "--realm", REALM, "--from-start", "-n", "1")
        await _show_command(hub, "queue consume -n 1 on a new channel", *consume)
        await _show_lost_index(hub)
    finally:
        await hub.stop(kill=True)


def main(words: list[str] | None = None) -> None:
    """Measure in a temporary folder. Raises WorkerError."""
    parser = argparse.ArgumentParser(prog="python -m bench.hub.costs", description=__doc__)
    parser.add_argument("readings", nargs="?", type=int, default=30_000_000, help="the length of the history")
    readings: int = parser.parse_args(words).readings
    if readings < _READINGS_MIN:
        parser.error(f"give at least {_READINGS_MIN} readings, since a short history has no stored index")
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as root:
        trio.run(show_costs, Path(root), readings)


if __name__ == "__main__":
    main()
