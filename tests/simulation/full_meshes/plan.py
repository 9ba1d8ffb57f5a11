"""What a seed chooses for a realm that has more members than a mesh takes. Pure."""

from random import Random
from typing import NamedTuple

from tests.simulation.plan import Plan, Step

TOPICS = tuple(f"topic{number}" for number in range(8))
CHECKED_TOPIC = TOPICS[0]


class MeshPlan(NamedTuple):
    world: Plan
    """Its steps are restarts. Their ``at_s`` is the pause after the previous one."""
    validators: tuple[int, ...] = ()
    """The machines that reject the long messages of `CHECKED_TOPIC`."""
    wordy: int | None = None
    """The machine that publishes such messages."""
    blocks: tuple[tuple[int, int], ...] = ()
    """Each is a machine, and the one that it blocks."""


def mesh_plan_of(seed, *, is_old=False):
    """Draw 15 to 20 members. Behind routers, all are in the meshes of the two hubs, which must prune some."""
    rng = Random(f"full meshes {seed}")
    machines, topology = rng.randint(15, 20), rng.choice(["nat", "nat", "nat", "crowd"])
    hubs = 2 if topology == "nat" else machines
    steps = []
    for machine in rng.sample([rng.randrange(2), *rng.sample(range(2, machines), 2)], 3):
        for turn in range(rng.choice([1, 1, 3])):  # a crash loop
            kind, lasts_s = rng.choice(["stop", "kill", "power-cut"]), rng.choice([0.5, 2, 5, 9])
            steps.append(Step(round(rng.uniform(0.2, 2) if turn else rng.uniform(2, 6), 3), kind, machine, "", lasts_s))
    old = tuple(range(machines)) if is_old else ()
    options = ("governed",) * (rng.random() < 0.3)
    world = Plan(seed, topology, machines, hubs, rng.choice([0.001, 0.02]), options, (), (), tuple(steps), (), old)
    wordy, blocker, blocked, *strict = rng.sample(range(2, machines), 6)
    has_validators, has_block = rng.random() < 0.5, rng.random() < 0.5
    return MeshPlan(
        world, tuple(strict) * has_validators, wordy if has_validators else None, ((blocker, blocked),) * has_block
    )
