"""The sessions of an MQTT site get what programs publish while that site is down."""

import pytest

from tests.simulation.plan import DAY_S, Actor, Step
from tests.simulation.simulation_setup import history_of


@pytest.mark.parametrize("days", [0.5, 25])
def test_a_site_that_is_off_for_long_misses_no_reliable_publish(days):
    readers = Actor("device", "mqtt1", 1, "topic"), Actor("desk", "program", 0, "topic")
    steps = Step(1, "absence", 1, lasts_s=40, amount=int(days * DAY_S)), Step(38, "send", 0, "s", count=3)
    history = history_of(Actor("s", "publish", 0, "topic"), readers, *steps)
    got = [each.message[1] for each in history.events if (each.who, each.what) == ("device", "got")]
    assert got == [1, 2, 3, 4], "the last is the probe after healing"
