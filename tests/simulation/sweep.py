"""Runs many plans on all cores, and sums up their breaches by grade and kind."""

import hashlib
import multiprocessing
import os
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import NamedTuple

from tests.simulation.contract import Breach, breaches_of
from tests.simulation.effects import print_effects
from tests.simulation.features import FEATURES
from tests.simulation.story import story_of
from tests.simulation.virtual import simulate


class _Outcome(NamedTuple):
    digest: str
    breaches: list[Breach]
    reached_bounds: set[str]
    story: str = ""
    effective_faults: frozenset[str] = frozenset()


def _outcome(plan, kind):
    try:
        history = simulate(plan)
        breaches = [each for each in breaches_of(history) if kind in each.kind]
        story = story_of(plan, [each for each in breaches if each.is_blocking])
        effective = frozenset(each.step.kind for each in history.faults if each.took_effect)
        return _Outcome(history.digest(), breaches, history.reached_bounds, story, effective)
    except Exception as error:  # the other seeds still run
        return _Outcome("crashed", [Breach("crash of the simulation", repr(error))], set(), traceback.format_exc())


def _outcomes(plans, kind, jobs):
    run = partial(_outcome, kind=kind)
    if jobs == 1:
        yield from map(run, plans)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork")) as pool:
        yield from pool.map(run, plans)


def sweep(plans, kind="", jobs=1):
    """Print the breaches whose kind has a text, and return the number of plans with a blocking one."""
    seeds_of = defaultdict(list)
    failed = 0
    planned, effective = Counter(), Counter()
    total = hashlib.sha256()
    unreached = {name for plan in plans for name, _ in plan.bounds}
    for plan, outcome in zip(plans, _outcomes(plans, kind, jobs), strict=True):
        unreached -= outcome.reached_bounds
        planned.update({each.kind for each in plan.steps} - {"send"})
        effective.update(outcome.effective_faults)
        total.update(outcome.digest.encode())
        failed += any(each.is_blocking for each in outcome.breaches)
        print(f"seed {plan.seed}: {outcome.digest}", *(each for each in plan.options if each in FEATURES))
        for breach in outcome.breaches:
            seeds_of[breach.grade, breach.kind].append(plan.seed)
            print(f"  {breach}")
        print(outcome.story, end="", flush=True)
    for (grade, name), seeds in sorted(seeds_of.items()):
        print(f"{grade:8} {len(seeds):4} ({len(seeds) / len(plans):.1%}) {name}; seeds", *seeds[:12])
    if unreached:
        print("Shrunk, but reached by no seed:", *sorted(unreached), sep="\n  ")
    print_effects(planned, effective)
    cpu_s = sum(os.times()[:4])
    print(f"{failed} of {len(plans)} seeds have a blocking breach; {cpu_s / len(plans):.1f} CPU seconds a seed")
    print(total.hexdigest()[:32])
    return failed
