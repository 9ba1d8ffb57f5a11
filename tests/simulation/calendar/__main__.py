"""The calendar simulation: ``python -m tests.simulation.calendar --seeds 100``."""

import argparse
import gc
import logging
import sys
import traceback
from collections import Counter
from typing import Final

from dep2p.base.seams import time
from dep2p.testing.virtual_time import machine
from tests.simulation.calendar.plan import ADMINS, MEMBERS_MIN, plan
from tests.simulation.calendar.simulation import run_calendar

_MEMBERS_MAX: Final = 64
_EPISODES_MAX: Final = 200
_ALLOCATIONS_PER_COLLECTION: Final = 50_000


def main(arguments: list[str]) -> int:
    """Run the seeds, and print each broken promise and the totals. Returns 1 if a seed has failed."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.calendar", description="Two years of a realm for each seed."
    )
    parser.add_argument("--seeds", type=int, default=20, metavar="N", help="how many seeds to run, 20 by default")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed, 0 by default")
    parser.add_argument("--members", type=int, default=20, metavar="N", help="the size of the realm, 20 by default")
    parser.add_argument("--leaves", type=int, metavar="N", help="how many are leaves, a third by default")
    parser.add_argument("--episodes", type=int, default=12, metavar="N", help="waking episodes a seed, 12 by default")
    parser.add_argument("--verbose", action="store_true", help="print the calendar and the nodes' logs")
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error("--seeds is at least 1")
    if not MEMBERS_MIN <= options.members <= _MEMBERS_MAX:
        parser.error(f"--members is {MEMBERS_MIN} to {_MEMBERS_MAX}")
    if not 1 <= options.episodes <= _EPISODES_MAX:
        parser.error(f"--episodes is 1 to {_EPISODES_MAX}")
    if options.leaves is None:
        options.leaves = options.members // 3
    if not 0 <= options.leaves <= options.members - len(ADMINS):
        parser.error(f"--leaves is 0 to {options.members - len(ADMINS)}")
    logging.basicConfig(level=logging.INFO if options.verbose else logging.CRITICAL, format="%(where)s %(message)s")
    logging.root.handlers[0].addFilter(_with_place)
    gc.freeze()
    gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)
    totals: Counter[str] = Counter()
    broken: Counter[str] = Counter()
    longest_s = 0.0
    for done, seed in enumerate(range(options.first, options.first + options.seeds), 1):
        try:
            outcome = run_calendar(plan(seed, options.members, options.episodes, options.leaves), seed)
        except Exception:
            broken.update(["any", "crash"])
            print(f"seed {seed}: {traceback.format_exc()}", flush=True)
        else:
            totals += outcome.counts
            longest_s = max([longest_s, *outcome.waits_s])
            firsts = {each.rule: each for each in reversed(outcome.violations)}
            broken.update(["any", *firsts] if firsts else [])
            for each in sorted(firsts.values(), key=lambda each: each.episode):
                print(f"seed {seed}, episode {each.episode}: {each.rule}: {each.text}", flush=True)
        if done % 25 == 0 or done == options.seeds:
            print(
                f"{done} seeds, {broken['any']} failed {dict(broken - Counter(any=done))}; longest wait that passed "
                f"{longest_s:.0f} s; {time.process_time() / done:.2f} CPU seconds a seed; {dict(totals)}",
                flush=True,
            )
    return 1 if broken else 0


def _with_place(record: logging.LogRecord) -> bool:
    record.where = f"{time.monotonic():.2f} [{'-' if machine.get() is None else machine.get()}]"
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
