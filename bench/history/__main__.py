"""The history check in virtual time: ``python -m bench.history --seeds 1000``."""

import argparse
import gc
import logging
import sys
import traceback
from collections import Counter

from bench.history.checker import check
from bench.history.program import LEASE_S
from bench.history.virtual import run_seed
from dep2p.base.seams import time


def main(arguments: list[str]) -> int:
    """Run the seeds, and print each broken promise and the totals. Returns 1 if a seed has failed."""
    parser = argparse.ArgumentParser(prog="python -m bench.history", description="The history check in virtual time.")
    parser.add_argument("--seeds", type=int, default=100, metavar="N", help="how many seeds to run, 100 by default")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed, 0 by default")
    parser.add_argument("--faults", type=int, default=3, metavar="N", help="the faults of each seed, 3 by default")
    parser.add_argument("--lease", type=float, default=LEASE_S, metavar="SECONDS", help="the queues' lease_s")
    parser.add_argument("--verbose", action="store_true", help="print the nodes' logs and the programs' errors")
    options = parser.parse_args(arguments)
    if min(options.seeds, options.faults) < 1:
        parser.error("--seeds and --faults are at least 1")
    logging.basicConfig(level=logging.INFO if options.verbose else logging.CRITICAL, format="%(at_s).2f %(message)s")
    logging.root.handlers[0].addFilter(_with_time)
    gc.disable()  # once for each seed is enough, and saves a tenth of the time
    totals: Counter[str] = Counter()
    longest_pause_s = 0.0
    for seed in range(options.first, options.first + options.seeds):
        totals["seeds"] += 1
        gc.collect()
        if totals["seeds"] == 2:  # the first seed has loaded every module
            gc.freeze()
        try:
            history = run_seed(seed, options.faults, lease_s=options.lease)
        except Exception:
            totals["failed_seeds"] += 1
            print(f"seed {seed}: {traceback.format_exc()}", flush=True)
            continue
        verdict = check(history)
        totals += verdict.counts
        longest_pause_s = max(longest_pause_s, verdict.longest_pause_s)
        lines = verdict.violations[:8]
        if verdict.violations or options.verbose:
            totals["failed_seeds"] += bool(verdict.violations)
            lines += [f"fault from {each.began_s:.2f} to {each.ended_s:.2f} s: {each.text}" for each in history.faults]
        if options.verbose:
            lines += [f"{each.at_s:.2f} {each.flow}: {each.body!r}" for each in history.events if each.what == "error"]
        for line in lines:
            print(f"seed {seed}: {line}", flush=True)
        if totals["seeds"] % 25 == 0 or totals["seeds"] == options.seeds:
            print(f"so far: {dict(totals)}, longest pause {longest_pause_s:.1f} s", flush=True)
    return 1 if totals["failed_seeds"] else 0


def _with_time(record: logging.LogRecord) -> bool:
    record.at_s = time.monotonic()
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
