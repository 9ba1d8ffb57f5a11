"""Runs whole daemons from a seed, and checks the delivery contract. Exits with 1 on a breach."""

import argparse
import gc
import hashlib
import logging
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from pathlib import Path

import trio

from dep2p.base.seams import time as node_time
from dep2p.testing.virtual_time import machine
from tests.simulation.contract import Breach, breaches_of
from tests.simulation.features import FEATURES, NAMES, NOT_PASSED, PASSED, RULES, plans_having
from tests.simulation.plan_files import read_plan, write_plan
from tests.simulation.real import real_plan_of, run_on_daemons
from tests.simulation.shrink import shrink
from tests.simulation.virtual import simulate


def main(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="the seed, or the first of several")
    parser.add_argument("--seeds", type=int, metavar="N", help="run N seeds, and sum up the breaches by kind")
    parser.add_argument(
        "--having", nargs="+", default=(), metavar="WORD", help="skip seeds that lack these, such as: nat kill,stop"
    )
    names = {"nargs": "+", "default": (), "choices": NAMES, "metavar": "NAME"}
    parser.add_argument("--with", dest="wanted", help="give every seed these features and rules", **names)
    parser.add_argument("--all", action="store_true", help="also draw the features and rules that do not pass yet")
    parser.add_argument("--list", action="store_true", help="print the features and rules")
    parser.add_argument("--plan", type=Path, metavar="FILE", help="run a saved plan instead of a seed")
    parser.add_argument("--save", type=Path, metavar="FILE", help="save the plan after shrinking, to edit or pin it")
    parser.add_argument("--kind", default="", metavar="TEXT", help="report only the breaches whose kind has this text")
    parser.add_argument("--shrink", type=int, default=60, metavar="RUNS", help="the runs to spend on shrinking (60)")
    parser.add_argument("--verbose", action="store_true", help="print the events and logs, after shrinking")
    parser.add_argument("--real", action="store_true", help="run one seed on real daemons, with fewer kinds of faults")
    options = parser.parse_args(arguments)
    if options.list:
        return _list_features()
    is_single = options.real or options.verbose or options.plan or options.save
    if options.seeds is not None and (options.seeds < 1 or is_single):
        parser.error("--seeds must be at least 1, and cannot be combined with --real, --verbose, --plan or --save")
    if sum(map(bool, (options.real, options.plan, options.wanted or options.all))) > 1:
        parser.error("--real and --plan cannot be combined with each other, --with or --all")
    try:
        plans = _plans(options)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    if not plans:
        parser.error("no seed has these features: see their names in tests/simulation/plan.py, or raise --seeds")
    return _run_many(plans, options) if options.seeds else _run_one(plans[0], options)


def _plans(options):
    if options.plan:
        return [read_plan(options.plan)]
    seeds = range(options.seed, options.seed + (options.seeds or 1))
    return list(plans_having(seeds, options.having, options.wanted, NAMES if options.all else PASSED))


def _list_features():
    for name, text in ({name: each.add_to.__doc__ for name, each in FEATURES.items()} | RULES).items():
        print(f"{name:20} {text}")
        if name in NOT_PASSED:
            print(f"{'':20} NOT PASSED: {NOT_PASSED[name]}")
    return 0


def _judged(history, options):
    return [each for each in breaches_of(history) if options.kind in each.kind]


def _report(history, options):
    print(history.plan)
    for breach in (judged := _judged(history, options)):
        print(f"BREACH {breach.kind}: {breach.text}", flush=True)
    return [each.kind for each in judged]


def _run_one(plan, options):
    if options.real:
        with tempfile.TemporaryDirectory(prefix="dep2p-simulation-") as root:
            history = trio.run(run_on_daemons, real_plan_of(options.seed), Path(root), options.verbose and print)
    else:
        history = simulate(plan)
    plan, kinds = history.plan, _report(history, options)
    if kinds and options.shrink > 0 and not options.real:
        plan = shrink(plan, lambda each: kinds[0] in dict(breaches_of(simulate(each))), options.shrink)
        print("\nShrunk to:")
        _report(simulate(plan), options)
    if options.save:
        write_plan(plan, options.save)
    if options.verbose and not options.real:
        logging.basicConfig(level=logging.INFO, format="%(where)s log: %(message)s", stream=sys.stdout, force=True)
        logging.root.handlers[0].addFilter(_with_place)
        simulate(plan, print)
    print(history.digest())
    return 1 if kinds else 0


def _with_place(record):
    record.where = f"{node_time.monotonic():10.4f} {machine.get()}"
    return True


def _run_many(plans, options):
    seeds_of, failed, total = defaultdict(list), 0, hashlib.sha256()
    unreached = {name for plan in plans for name, _ in plan.bounds}
    for plan in plans:
        try:
            history = simulate(plan)
            unreached -= history.reached_bounds
            digest, judged = history.digest(), _judged(history, options)
        except Exception as error:  # the other seeds still run
            traceback.print_exc()
            digest, judged = "crashed", [Breach("crash of the simulation", repr(error))]
        total.update(digest.encode())
        failed += bool(judged)
        print(f"seed {plan.seed}: {digest}", *(each for each in plan.options if each in FEATURES), flush=True)
        for breach in judged:
            seeds_of[breach.kind].append(plan.seed)
            print(f"  {breach.kind}: {breach.text}", flush=True)
    for kind, seeds in sorted(seeds_of.items()):
        print(f"BREACH {len(seeds):4} x {kind}; seeds {' '.join(map(str, seeds[:8]))}")
    if unreached:
        print("Shrunk, but reached by no seed:", *sorted(unreached), sep="\n  ")
    print(f"{failed} of {len(plans)} seeds failed; {time.process_time() / len(plans):.1f} CPU seconds a seed")
    print(total.hexdigest()[:32])
    return 1 if failed else 0


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR, handlers=[logging.NullHandler()])
    gc.freeze()
    sys.exit(main(sys.argv[1:]))
