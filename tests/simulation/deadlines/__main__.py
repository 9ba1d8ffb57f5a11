"""Plays commands with deadlines across faults and slow programs. Exits with 1 on a breach."""

import argparse
import logging
import sys

from tests.simulation.deadlines.play import simulate_deadlines

parser = argparse.ArgumentParser(prog="python -m tests.simulation.deadlines", description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
arguments = parser.parse_args()
logging.disable(logging.CRITICAL)

failed = 0
for seed in range(arguments.seed, arguments.seed + arguments.seeds):
    breaches, missed = simulate_deadlines(seed)
    print(f"seed {seed}: {missed} commands missed, {len(breaches)} breaches", *breaches[:8], sep="\n  ", flush=True)
    failed += bool(breaches)
print(f"{failed} of {arguments.seeds} seeds have a breach")
sys.exit(bool(failed))
