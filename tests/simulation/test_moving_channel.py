"""The contract of a moving channel holds for the product, and fails for a shadow that knows too little or too much."""

import pytest

from dep2p.node.delivery.receiving.capture_intake import CaptureIntake
from dep2p.node.history.capture.repairing.channel_order import ChannelOrders
from dep2p.protocols.capture.shadows import Shadow
from dep2p.protocols.queues.ordering.author_order import AuthorOrder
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


def copies_down_in_turn(second_down_s):
    """The channel's copy misses messages, and returns to new ones while the copy that has the others is down."""
    return Plan(
        0,
        machines=3,
        hubs=3,
        senders=(Actor("s", "publish", 0, "topic", ttl_s=DAY_S, wait_for="any"),),
        readers=(*REPLACED_HUB.readers[:2], Actor("r2", "follower", 0, "topic", is_fifo=True)),
        steps=(
            Step(0, "send", 0, "s"),
            Step(5, "stop", 1, lasts_s=50),
            Step(15, "send", 0, "s", count=5),
            Step(53, "stop", 2, lasts_s=second_down_s),
            Step(60, "send", 0, "s", count=2),
        ),
    )


@pytest.mark.long_except("held", "not held")
@pytest.mark.parametrize(
    ("down_s", "planted", "kinds"),
    [
        pytest.param(30, None, [], id="held"),
        pytest.param(30, (AuthorOrder, "holds", lambda *_: False), ["disorder"], id="not held"),
        pytest.param(150, None, [], id="reported"),
        pytest.param(150, (ChannelOrders, "troubles", lambda *_: ()), ["silent disorder"], id="not reported"),
    ],
)
def test_a_fifo_worker_keeps_its_order_or_check_says_so(monkeypatch, down_s, planted, kinds):
    if planted:
        monkeypatch.setattr(*planted)
    assert [each.kind.partition(":")[0] for each in breaches_of(simulate(copies_down_in_turn(down_s)))] == kinds


RESENT_TO_A_NEW_CAPTURE = Plan(
    0,
    machines=4,
    hubs=4,
    latency_s=0.1,
    senders=(Actor("s", "publish", 0, "topic", ttl_s=DAY_S),),
    readers=(Actor("r0", "capture", 2, "topic", moves_to=3), Actor("r1", "program", 3, "topic", work_s=3)),
    steps=(
        Step(1, "partition", 0, lasts_s=10),
        Step(3, "move-capture", 2, "r0", 50),
        Step(5, "send", 0, "s", count=20),
        Step(36, "partition", 0, lasts_s=40),
        Step(40, "kill", 3, lasts_s=2),
    ),
)


@pytest.mark.long_except("product")
@pytest.mark.parametrize("is_planted", [False, True], ids=["product", "planted"])
def test_the_backlog_of_a_program_does_not_overtake_the_backfill_of_a_capture_beside_it(monkeypatch, is_planted):
    if is_planted:
        monkeypatch.setattr(CaptureIntake, "precedes_backfill", lambda *_: False)
    kinds = [each.kind for each in breaches_of(simulate(RESENT_TO_A_NEW_CAPTURE))]
    assert kinds == ["disorder: publish to capture"] * is_planted
