"""A changed `delivery_queue_items_max` holds for each reader of MQTT messages, although a member has one lane."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import SMALL_OUTBOX_ITEMS, Actor, Plan, Step
from tests.simulation.virtual import simulate


@pytest.mark.long_except("program-mqtt1-True", "mqtt1-program-False")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("busy", "quiet"), [("program", "mqtt1"), ("mqtt1", "program"), ("program", "program")])
def test_a_reader_far_beyond_its_bound_leaves_another_its_own(busy, quiet, restarts):
    senders = Actor("readings", "mqtt1", 0, "topic0"), Actor("alarms", "mqtt1", 0, "topic1")
    readers = Actor("busy", busy, 1, "topic0"), Actor("quiet", quiet, 1, "topic1")
    steps = (
        Step(1, "kill", 1, lasts_s=55),
        Step(5, "send", 0, "readings", count=100),
        *[Step(20, "stop", 0, lasts_s=1)] * restarts,
        Step(30, "send", 0, "readings", count=100),
        Step(40, "send", 0, "alarms", count=SMALL_OUTBOX_ITEMS),
    )
    history = simulate(Plan(0, hubs=2, options=("small-limits",), senders=senders, readers=readers, steps=steps))
    got = [each.who for each in history.events if each.what == "got"]
    assert got.count("busy") == got.count("quiet") == SMALL_OUTBOX_ITEMS + 1  # every run ends with one more
    assert breaches_of(history) == []
