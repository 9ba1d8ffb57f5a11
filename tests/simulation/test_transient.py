"""The transient member of the simulation, and that its rules find what they are for."""

import pytest

from dep2p.node.delivery.absent.vanished import VanishedReaders
from dep2p.node.delivery.readers.known import KnownReaders
from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


def with_a_cut_and_a_kill(topology="equals", kind="publish"):
    readers = Actor("lasting", "program", 1, "topic"), Actor("embedded", "transient", 2, "topic")
    steps = (
        Step(0, "send", 1, "s"),
        Step(10, "partition", 2, lasts_s=90),
        Step(80, "send", 1, "s", count=3),
        Step(250, "crash", 2, "embedded", 100),
        Step(340, "send", 1, "s"),
    )
    hubs = 2 if topology == "equals" else 1
    return simulate(Plan(0, topology, 3, hubs, senders=(Actor("s", kind, 1, "topic"),), readers=readers, steps=steps))


@pytest.mark.long_except("publish-equals", "mqtt1-leaves")
@pytest.mark.parametrize("topology", ["equals", "leaves", "nat"])
@pytest.mark.parametrize("kind", ["publish", "mqtt1"])
def test_a_run_gets_what_it_missed_and_the_next_run_does_not(kind, topology):
    history = with_a_cut_and_a_kill(topology, kind)
    assert [each.message[1] for each in history.events if (each.who, each.what) == ("embedded", "got")] == [
        1,
        2,
        3,
        4,
        6,
    ]
    assert breaches_of(history) == []


@pytest.mark.long_except("may_return")
@pytest.mark.parametrize(
    ("owner", "method", "breach"),
    [
        pytest.param(KnownReaders, "may_return", "loss without a gap", id="may_return"),
        pytest.param(VanishedReaders, "keeps", "needless loss", id="keeps"),
        pytest.param(KnownReaders, "is_gone", "receipt for an ended run", id="is_gone"),
    ],
)
def test_the_rules_find_a_planted_fault(monkeypatch, owner, method, breach):
    monkeypatch.setattr(owner, method, lambda *_arguments: False)
    assert f"{breach}: publish to transient" in [each.kind for each in breaches_of(with_a_cut_and_a_kill())]
