"""Draws a reader, its traffic and its troubles from a seed."""

from random import Random
from typing import NamedTuple

DURABLE = {
    "durable": {},
    "durable-concurrent": {"concurrency": 4},
    "by-topic": {"order_by": "topic", "concurrency": 8},
    "by-sender": {"order_by": "sender"},
}
"""The kinds of durable handler, with their options."""
MORTAL = ("send", "seat", "group")
"""The kinds of reader whose program dies where a durable handler would raise."""


class FailurePlan(NamedTuple):
    seed: int
    reader: str
    topics: int
    messages: int
    """They are numbered from 0, and go to the topics in turn."""
    pause_s: float
    outage: tuple[float, float] = (0.0, 0.0)
    """From when until when every call fails, or kills the program."""
    bad: frozenset[int] = frozenset()
    """The messages that fail until the last deploy, or that always kill the program."""
    invalid: frozenset[int] = frozenset()
    """The messages whose bodies have the wrong type."""
    slow: frozenset[int] = frozenset()
    """The messages whose handler takes `SLOW_S`."""
    kills: tuple[tuple[float, str], ...] = ()
    """When the "program", its "daemon" or the "capture" is killed."""


SLOW_S = 400.0


def failure_plan_of(seed):
    rng = Random(seed)
    kinds = (*DURABLE, *MORTAL)
    reader = kinds[seed % len(kinds)]
    is_durable = reader in DURABLE
    trouble = rng.choice(["outage", "bad", "slow", "both", *["run"] * is_durable])
    plan = FailurePlan(
        seed, reader, rng.choice([1, 3, 8]), rng.randint(20, 120 if is_durable else 30), rng.choice([0, 2, 9])
    )
    if trouble in ("outage", "both"):
        start_s = rng.uniform(0, plan.messages * plan.pause_s)
        plan = plan._replace(outage=(start_s, start_s + rng.choice([40, 400, 1_300, 7_500 if is_durable else 3_700])))
    if trouble in ("bad", "both"):  # the last message is good, since only a later success shows that one is bad
        plan = plan._replace(
            bad=frozenset(rng.sample(range(plan.messages - 1), rng.randint(1, 5 if is_durable else 2)))
        )
    if trouble == "slow":
        plan = plan._replace(slow=frozenset(rng.sample(range(plan.messages), 2)))
    if trouble == "run":
        run = frozenset(range(10, 1_110))
        plan = plan._replace(messages=1_150, pause_s=0, **{rng.choice(["bad", "invalid"]): run})
    if is_durable and trouble != "slow":
        kills = ((rng.uniform(5, 900), rng.choice(["program", "daemon", "capture"])) for _ in range(rng.randint(0, 3)))
        plan = plan._replace(kills=tuple(sorted(kills)))
    return plan
