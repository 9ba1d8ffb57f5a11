"""Plays programs that fail on messages, die on them or take long. Exits with 1 on a breach."""

import argparse
import logging
import sys

from tests.simulation.failures.plan import failure_plan_of
from tests.simulation.failures.play import simulate_failures

parser = argparse.ArgumentParser(prog="python -m tests.simulation.failures", description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
arguments = parser.parse_args()
logging.disable(logging.CRITICAL)

failed = 0
for seed in range(arguments.seed, arguments.seed + arguments.seeds):
    plan = failure_plan_of(seed)
    breaches = simulate_failures(plan)
    print(f"seed {seed} ({plan.reader}): {len(breaches)} breaches", flush=True)
    if breaches:
        failed += 1
        print(f"  {plan!r:.400}", *breaches[:8], sep="\n  ")
print(f"{failed} of {arguments.seeds} seeds have a breach")
sys.exit(bool(failed))
