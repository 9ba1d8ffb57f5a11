"""A neighbour's message arrives if it is sent at the moment when a subscribe returns."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


def breaches(topology="equals", kind="publish", source=0, pause_s=80):
    """The reader beside the sender keeps a publish from failing for lack of one."""
    plan = Plan(
        0,
        topology,
        latency_s=0.05,
        senders=(Actor("s", kind, source, "topic"),),
        readers=(
            Actor("r", "program", 1 - source, "topic", only_topic="data.topic.s"),
            Actor("beside", "program", source, "topic"),
        ),
        steps=(
            Step(0, "send", source, "s"),
            Step(10, "deploy", 1 - source, "r", pause_s, amount=1),
            Step(20 + pause_s, "send", source, "s"),
        ),
    )
    history = simulate(plan)
    assert sum(each.what == "accepted" for each in history.events) == 4  # the operator sends a last one
    return [each.kind for each in breaches_of(history)]


@pytest.mark.parametrize(("kind", "pause_s"), [("publish", 80), ("publish", 20), ("mqtt1", 80)])
@pytest.mark.parametrize(("topology", "source"), [("equals", 0), ("leaves", 0), ("leaves", 1)])
def test_the_first_message_arrives(topology, source, kind, pause_s):
    assert breaches(topology, kind, source, pause_s) == []


def test_the_checker_finds_a_subscribe_that_does_not_wait(monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.flushes.Flushes._asked", lambda _self: [])
    assert "false receipt: publish to program" in breaches()
