"""Restarts members of realms with full meshes, and checks scores and plain publishes. Exits with 1 on a breach."""

import argparse
import logging
import sys

from tests.simulation.full_meshes.plan import mesh_plan_of
from tests.simulation.full_meshes.play import simulate_meshes

parser = argparse.ArgumentParser(prog="python -m tests.simulation.full_meshes", description=__doc__)
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
parser.add_argument("--previous", action="store_true", help="run the previous release on all machines")
arguments = parser.parse_args()
logging.disable(logging.WARNING)

failed = 0
for seed in range(arguments.seed, arguments.seed + arguments.seeds):
    play = simulate_meshes(plan := mesh_plan_of(seed, is_old=arguments.previous))
    breaches = play.breaches()
    print(f"seed {seed}: {len(breaches)} breaches, {play.owed} deliveries owed", flush=True)
    if breaches:
        failed += 1
        print(plan.world, plan._replace(world=None), *breaches[:8], sep="\n  ")
print(f"{failed} of {arguments.seeds} seeds have a breach")
sys.exit(bool(failed))
