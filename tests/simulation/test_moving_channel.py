"""The contract of a moving channel holds for the product, and fails for a shadow that knows too little or too much."""

import pytest

from dep2p.protocols.capture.shadows import Shadow
from tests.simulation.contract import breaches_of
from tests.simulation.plan import DAY_S, Actor, Plan, Step
from tests.simulation.virtual import simulate

REPLACED_HUB = Plan(
    0,
    machines=3,
    hubs=3,
    options=("governed",),
    senders=(Actor("s", "publish", 0, "topic", ttl_s=DAY_S),),
    readers=(
        Actor("r0", "capture", 1, "topic"),
        Actor("r1", "capture", 2, "topic"),
        Actor("r2", "follower", 0, "topic"),
    ),
    steps=(Step(0, "send", 0, "s"), Step(20, "replace", 1, lasts_s=15), Step(25, "send", 0, "s")),
)


@pytest.mark.long_except("product")
@pytest.mark.parametrize(
    ("finished", "kinds"),
    [
        pytest.param(Shadow.finished, [], id="product"),
        pytest.param(lambda _, _end: [], ["repeat: follower"], id="too little"),
        pytest.param(lambda _, end: [(1, end)], ["skipped job: follower"], id="too much"),
    ],
)
def test_a_worker_outlasts_the_replacement_of_its_hub(monkeypatch, finished, kinds):
    monkeypatch.setattr(Shadow, "finished", finished)
    assert [each.kind for each in breaches_of(simulate(REPLACED_HUB))] == kinds
