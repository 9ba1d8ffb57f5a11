"""Plays the deploys of services beside namesakes and a logger. Exits with 1 on a breach."""

import argparse
import logging
import sys
import tempfile
from pathlib import Path

from tests.simulation.deploys.play import deploy_plan_of, simulate_deploys

parser = argparse.ArgumentParser(prog="python -m tests.simulation.deploys", description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
arguments = parser.parse_args()
logging.disable(logging.CRITICAL)

failed = 0
for seed in range(arguments.seed, arguments.seed + arguments.seeds):
    with tempfile.TemporaryDirectory() as folder:
        breaches = simulate_deploys(plan := deploy_plan_of(seed), Path(folder))
    print(f"seed {seed}: {len(breaches)} breaches", flush=True)
    if breaches:
        failed += 1
        print(f"  {plan}", *breaches[:2], sep="\n  ")
print(f"{failed} of {arguments.seeds} seeds have a breach")
sys.exit(bool(failed))
