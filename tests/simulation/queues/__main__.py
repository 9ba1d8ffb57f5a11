"""Runs one queue with its workers on four whole daemons in virtual time, and judges it. Exits with 1 on a breach."""

import argparse
import gc
import logging
import multiprocessing
import os
import sys
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import reduce

from tests.simulation.effects import print_effects
from tests.simulation.queues.contract import RULES, account_of, breaches_of
from tests.simulation.queues.plan import EXTRAS, QueuePlan, queue_plan_of
from tests.simulation.queues.story import simulate_queue

_CRASH = "crash of the simulation"


def main(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.queues", description=__doc__)
    parser.add_argument("--seed", type=int, nargs="+", default=[0], metavar="N", help="the seeds, or the first ones")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="run N seeds from each --seed on")
    parser.add_argument(
        "--set", action="append", default=[], metavar="FIELD=VALUE", help="change each plan, as in faults=kill,stop"
    )
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), metavar="N", help="processes")
    parser.add_argument("--verbose", action="store_true", help="print the events and logs of one seed")
    parser.add_argument("--list", action="store_true", help="print the rules and the extras")
    options = parser.parse_args(arguments)
    if options.list:
        for name, text in ({name: rule.__doc__ for name, rule in RULES.items()} | EXTRAS).items():
            print(f"{name:16} {text}")
        return 0
    seeds = [first + each for first in options.seed for each in range(options.seeds)]
    if not seeds or options.jobs < 1 or (options.verbose and len(seeds) > 1):
        parser.error("--seeds and --jobs must be at least 1, and --verbose needs a single seed")
    try:
        plans = [reduce(QueuePlan.changed, options.set, queue_plan_of(seed)) for seed in seeds]
    except ValueError as error:
        parser.error(str(error))
    if options.verbose:
        logging.basicConfig(level=logging.INFO, format="        log: %(message)s", stream=sys.stdout, force=True)
        return _sum_up(plans, [_outcome(plans[0], print)])
    with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork")) as pool:
        return _sum_up(plans, pool.map(_outcome, plans))


def _outcome(plan, echo=None):
    """Return the rules that a plan breaches, its account, and the kinds of faults that took effect."""
    try:
        history = simulate_queue(plan, echo)
        breaches = breaches_of(history)
        return list(breaches), account_of(history, breaches), {each.kind for each in history.faults}
    except Exception:  # the other seeds still run
        return [_CRASH], f"{plan}\n{traceback.format_exc()}", set()


def _sum_up(plans, outcomes):
    seeds_of, failed = defaultdict(list), 0
    planned, effective = Counter(), Counter()
    for plan, (rules, account, faults) in zip(plans, outcomes, strict=True):
        planned.update(set(plan.faults))
        effective.update(faults)
        print(account, flush=True)
        failed += bool(rules)
        for rule in rules:
            seeds_of[rule].append(plan.seed)
    for rule, seeds in sorted(seeds_of.items()):
        print(f"{len(seeds):4} ({len(seeds) / len(plans):.1%}) {rule}; seeds", *seeds[:12])
    print_effects(planned, effective)
    print(f"{failed} of {len(plans)} seeds have a breach")
    return 1 if failed else 0


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR, handlers=[logging.NullHandler()])
    gc.freeze()
    sys.exit(main(sys.argv[1:]))
