"""A device that subscribes and asks at once gets the reply of another site."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


def history_of(topology="equals", source=0):
    plan = Plan(
        0,
        topology,
        latency_s=0.075,
        senders=(Actor("s", "mqtt1", source, "topic", asks_at_once=True),),
        readers=(Actor("r", "mqtt1", 1 - source, "topic", asks_at_once=True),),
        steps=(Step(0, "late", 1 - source, "r", 10), Step(30, "send", source, "s")),
    )
    return simulate(plan)


@pytest.mark.parametrize(("topology", "source"), [("equals", 0), ("leaves", 0), ("leaves", 1)])
def test_the_reply_arrives(topology, source):
    history = history_of(topology, source)
    assert breaches_of(history) == []
    assert sum(each.what == "got" for each in history.events) == 3  # the operator sends a last one


def test_the_checker_finds_a_request_that_carries_no_filters(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.mqtt.new_filters.NewFilters.take_for", lambda _self, _sites: [])
    assert [each.kind for each in breaches_of(history_of())] == ["needless loss: mqtt1 to mqtt1"]
