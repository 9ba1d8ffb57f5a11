"""Plays healthy days, and prints each warning of `check` with the reason why it is right. Exits with 1 without one."""

import argparse
import logging
import sys
import traceback
from collections import defaultdict

from tests.simulation.healthy_day.day import warnings_of

parser = argparse.ArgumentParser(prog="python -m tests.simulation.healthy_day", description=__doc__)
parser.add_argument("--seed", type=int, default=1, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
arguments = parser.parse_args()
logging.disable(logging.CRITICAL)

seeds_of = defaultdict(set)
for seed in range(arguments.seed, arguments.seed + arguments.seeds):
    print(f"seed {seed}", flush=True)
    try:
        for machine, at_s, finding, reason in warnings_of(seed):
            seeds_of[finding.cause or finding.kind, reason].add(seed)
            if not reason:
                print(f"  false alarm on machine {machine} at {at_s:.0f} s: {finding.text}")
    except Exception:  # the other seeds still run
        traceback.print_exc()
        seeds_of["crash of the simulation", ""].add(seed)
for (name, reason), seeds in sorted(seeds_of.items()):
    print(f"{len(seeds):3} of {arguments.seeds}: {name}: {reason or 'WRONG'}; seeds", *sorted(seeds)[:12])
sys.exit(not all(reason for _, reason in seeds_of))
