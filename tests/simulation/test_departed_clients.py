"""MQTT clients that leave a site which stops or is cut off."""

import pytest

from tests.simulation.plan import DAY_S, Actor, Step
from tests.simulation.simulation_setup import history_of


@pytest.mark.long_except("capture")
@pytest.mark.parametrize("other", [None, "program", "capture"])
def test_no_message_waits_for_a_client_that_has_left_a_stopped_site(other):
    readers = [Actor("r", "mqtt2", 1, "topic", 0, is_roaming=True)]
    readers += [Actor("other", other, 1, "topic")] if other else []
    steps = [
        Step(0, "send", 0, "s"),
        Step(0.5, "crash", 1, "r", 0.5),
        Step(1.2, "stop", 1, lasts_s=100),
        Step(90, "send", 0, "s"),
    ]
    history = history_of(Actor("s", "publish", 0, "topic", ttl_s=DAY_S), readers, *steps)
    ends = {(each.message, each.detail[0]): each.detail[1:] for each in history.events if each.what == "receipt"}
    state, reason = ends[("s", 2), 1]
    assert state == "acknowledged" or (other is None and "moved" in reason)


def test_a_client_that_returns_to_a_site_that_is_still_cut_off_gets_what_its_old_session_is_owed():
    steps = [
        Step(0, "partition", 1, lasts_s=20),
        Step(1, "send", 0, "s"),
        Step(2, "crash", 1, "r", 0.5),
        Step(6, "send", 0, "s"),
        Step(8, "crash", 1, "r", 0.5),
    ]
    reader = Actor("r", "mqtt2", 1, "topic", 0, is_roaming=True)
    history = history_of(Actor("s", "publish", 0, "topic"), [reader], *steps, machines=2)
    assert [each.message[1] for each in history.events if each.what == "got"][:2] == [2, 1]
