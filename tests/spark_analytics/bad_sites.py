"""Plants a fault at one site of a simulated fleet, and says whom the report names.

    python -m tests.spark_analytics.bad_sites

Four sites send readings to a hub, and the hub sends commands to each of them.
"""

import contextlib
import tempfile
from pathlib import Path
from random import Random
from unittest.mock import patch

from tests.simulation.fleet import Peers
from tests.simulation.network import PlannedNetwork
from tests.simulation.plan import Actor, Plan, Step
from tests.spark_analytics.fleet_truth import traced

FAULTS = ("uplink", "downlink", "stall", "none")
_SITES = range(1, 5)
_SECONDS = 56


def plan_with(fault, seed):
    """Return a plan and its bad site. A bad link holds its packets for four seconds in every seven."""
    rng = Random(seed)
    bad = rng.choice(_SITES)
    senders = [Actor(f"reading{site}", "publish", site, "topic0") for site in _SITES]
    senders += [Actor(f"command{site}", "publish", 0, f"topic{site}") for site in _SITES]
    readers = [Actor(f"reader{machine}", "program", machine, f"topic{machine}") for machine in (0, *_SITES)]
    steps = [
        Step(1 + second + rng.random(), "send", each.machine, each.name, amount=100)
        for each in senders
        for second in range(_SECONDS)
    ]
    if fault in ("uplink", "downlink"):
        steps += [Step(at_s + rng.random(), "one-way", bad, lasts_s=4) for at_s in range(1, _SECONDS, 7)]
    elif fault == "stall":
        steps.append(Step(rng.uniform(5, 25), "freeze", bad, lasts_s=rng.uniform(12, 20)))
    steps.sort(key=lambda step: step.at_s)
    topology = ("leaves", "equals")[seed % 2]
    return Plan(seed, topology, 5, senders=tuple(senders), readers=tuple(readers), steps=tuple(steps)), bad


def _cutting_downlinks(network, side, *, is_one_way=False, cut=PlannedNetwork.cut):
    return cut(network, [each for each in range(network.plan.machines) if each not in side], is_one_way=is_one_way)


def blamed(fault, seed, folder):
    """Return the kinds of findings that name the bad site, those that name each other machine, and the report."""
    plan, bad = plan_with(fault, seed)
    with patch.object(PlannedNetwork, "cut", _cutting_downlinks) if fault == "downlink" else contextlib.nullcontext():
        _, report = traced(plan, Path(folder))
    peers, alarms = Peers(plan), [each for each in report.findings if each.level != "note"]
    kinds = {machine: {each.kind for each in alarms if each.subject == peers[machine]} for machine in (0, *_SITES)}
    named = set() if fault == "none" else kinds.pop(bad)
    return named, {machine: each for machine, each in kinds.items() if each}, report


if __name__ == "__main__":
    for fault in FAULTS:
        for seed in range(5):
            with tempfile.TemporaryDirectory() as folder:
                named, others, _ = blamed(fault, seed, folder)
            print(f"{fault} {seed}: named as {sorted(named)}; healthy members blamed: {others}", flush=True)
