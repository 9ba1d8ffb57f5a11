"""The check of copies: ``python -m tests.simulation.copies --seeds 1000``, or ``--minutes 10``."""

import argparse
import contextlib
import gc
import logging
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Final

import trio

from bench.history.fleet_daemons import LabDriver
from bench.history.virtual import simulate
from bench.network.lab import Lab, why_not
from tests.simulation.copies.scenario import Copies, CopiesDriver

_STUCK_S: Final = 1_800.0


async def _run(driver: CopiesDriver, seed: int, seconds: float) -> Copies:
    scenario = Copies(driver, seed)
    with trio.fail_after(seconds + _STUCK_S):
        await scenario.run(seconds)
    return scenario


def in_virtual_time(seed: int) -> Copies:
    """Run one seed."""
    return simulate(seed, lambda driver: _run(driver, seed, 50.0))


async def _with_daemons(seed: int, seconds: float) -> Copies:
    root = Path(tempfile.mkdtemp(prefix="dep2p-copies-"))
    print(f"after a failure, the logs stay in {root}", flush=True)
    results: list[Copies] = []
    with Lab() as lab:
        async with trio.open_nursery() as nursery, contextlib.aclosing(LabDriver(root, nursery, lab)) as driver:
            results.append(await _run(driver, seed, seconds))
    if not results[0].violations:
        shutil.rmtree(root)
    return results[0]


def main(arguments: list[str]) -> int:
    """Print each broken promise and the totals. Returns 1 if a seed has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.copies", description="Copies under faults.")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="how many seeds to run, 1 by default")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed, 0 by default")
    parser.add_argument("--minutes", type=float, metavar="N", help="run real daemons for so long; needs root")
    options = parser.parse_args(arguments)
    if options.seeds < 1 or (options.minutes is not None and not options.minutes > 0):
        parser.error("--seeds and --minutes must be above 0")
    if options.minutes and (reason := why_not()):
        parser.error(reason)
    logging.basicConfig(level=logging.CRITICAL)
    gc.set_threshold(1_000_000)
    totals: Counter[str] = Counter(failed_seeds=0)
    healing_s = 0
    for seed in range(options.first, options.first + options.seeds):
        began_s = time.process_time()
        try:
            run = trio.run(_with_daemons, seed, options.minutes * 60) if options.minutes else in_virtual_time(seed)
            violations, counts = run.violations, run.counts
            del run
        except Exception as error:  # a crash fails its seed, and the other seeds still run
            traceback.print_exc()
            violations, counts = [repr(error)], Counter[str]()
        gc.collect(2 if seed % 16 == 15 else 0)
        verdict = f"FAILED {violations[:8]}" if violations else "passed"
        print(f"seed {seed}, {time.process_time() - began_s:.1f} CPU s: {verdict}", flush=True)
        healing_s = max(healing_s, counts.pop("healing_s", 0))
        totals.update(counts, seeds=1, failed_seeds=bool(violations))
    print(f"{dict(totals)}; the longest wait for equal copies was {healing_s} s")
    return 1 if totals["failed_seeds"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
