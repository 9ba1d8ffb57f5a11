"""Precision and recall with which reports name attacks and attackers, over simulated runs.

``python -m bench.spark.attacks --nodes 20,50,100 --seeds 3``. In every second run a third of the honest nodes has no
trace either, so that the lack of a trace gives no sybil away.
"""

import argparse
import dataclasses
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Final

from dep2p.spark_analytics.api import analyze
from dep2p.testing import Scenario, simulate
from dep2p.testing.simulator.faults import Churn, Partition
from dep2p.testing.simulator.simulator import Simulation
from dep2p.traces.files import trace_files

ACTS: Final = {
    "cold-boot-eclipse": "withholding",
    "covert-flash": "withholding",
    "graft-flood": "graft-flood",
    "message-spam": "misbehaving",
    "early-forgery": "misbehaving",
    "target-eclipse": "surrounding",
    "publisher-censorship": "censorship",
}
"""The finding that names each attack."""
HEALTHY: Final = {
    "healthy": Scenario(),
    "loss": Scenario(loss=0.1),
    "churn": Scenario(churn=Churn(0.3, 0.3, 3.0)),
    "partition": Scenario(partition=Partition(3, 9, 0.3)),
    "large-messages": Scenario(message_bytes=4_096, validation_s=0.02),
    "sparse": Scenario(degree=4),
}


def judge(name: str, nodes: int, seed: int, *, sybils_per_node: float = 4.0, kept: Path | None = None) -> Counter[str]:
    """Count, of one run: ``named`` (the attack, or any in a healthy run), ``sybils``, those ``found``, ``innocent``."""
    scenario = HEALTHY.get(name) or Scenario(attack=name, sybils_per_node=sybils_per_node)
    scenario = dataclasses.replace(scenario, nodes=nodes, seed=seed)
    with tempfile.TemporaryDirectory(prefix="dep2p-attacks-") as scratch:
        simulation = Simulation(scenario)
        honest = simulation.world.peers[:nodes]
        traces = (kept or Path(scratch)) / f"{name}-{nodes}-{scenario.sybils}-{seed}"
        if not any(traces.rglob("[!.]*.zst")):
            simulate(scenario, trace_dir=traces)
        # The victim keeps its trace: no other node sees an attack on it.
        hidden = {honest[number] for number in range(0, nodes, 3) if number != simulation.target and seed % 2 == 0}
        files = [path for path in trace_files([traces]) if path.name.partition("-")[0] not in hidden]
        suspects = analyze(*files).tables["suspects"]
    peers, acts = set(suspects["peer"]), set(suspects["act"])
    named = ACTS[name] in acts if name in ACTS else bool(acts)
    return Counter(
        runs=1, named=int(named), sybils=scenario.sybils, found=len(peers - {*honest}), innocent=len(peers & {*honest})
    )


def main(arguments: list[str]) -> None:
    """Print a line for each kind of run, then precision and recall by runs and by peers."""
    parser = argparse.ArgumentParser(prog="python -m bench.spark.attacks", description=__doc__)
    parser.add_argument("--nodes", default="20,50,100")
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--sybils", type=float, default=4.0, help="for each honest node")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the traces here, and use those that are")
    given = parser.parse_args(arguments)
    attacked, healthy = Counter[str](), Counter[str]()
    for name in (*ACTS, *HEALTHY):
        counts = Counter[str]()
        for nodes in map(int, given.nodes.split(",")):
            for seed in range(given.first_seed, given.first_seed + given.seeds):
                counts.update(judge(name, nodes, seed, sybils_per_node=given.sybils, kept=given.keep))
        (attacked if name in ACTS else healthy).update(counts)
        print(f"{name:<22}", *(f"{key} {count:<5}" for key, count in counts.items()), flush=True)
    for what, right, wrong, there in (
        ("runs", attacked["named"], healthy["named"], attacked["runs"]),
        ("peers", attacked["found"], attacked["innocent"] + healthy["innocent"], attacked["sybils"]),
    ):
        print(f"{what}: precision {right / max(1, right + wrong):.3f}, recall {right / there:.3f}")


if __name__ == "__main__":
    main(sys.argv[1:])
