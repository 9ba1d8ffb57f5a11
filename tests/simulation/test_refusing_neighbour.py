"""One reader's refusal does not take a message from a program of the same node."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.test_two_copies import numbers_of
from tests.simulation.virtual import simulate


@pytest.mark.long_except("kill-2")
@pytest.mark.parametrize("hubs", [1, 2])
@pytest.mark.parametrize("outage", ["stop", "kill", "power-cut"])
def test_a_program_gets_what_a_full_session_has_dropped_after_a_restart(outage, hubs):
    readers = Actor("session", "mqtt2", 1, "topic"), Actor("program", "program", 1, "topic")
    steps = (
        Step(0, "crash", 1, "session", lasts_s=90),
        Step(1, outage, 1, lasts_s=40),
        Step(6, "send", 0, "s", count=12, amount=250_000),
    )
    senders = (Actor("s", "publish", 0, "topic", ttl_s=86_400),)
    history = simulate(Plan(0, hubs=hubs, senders=senders, readers=readers, steps=steps, options=("small-limits",)))
    assert len(numbers_of(history, "session")) < 13
    assert numbers_of(history, "program") == list(range(1, 14))
    assert breaches_of(history) == []
