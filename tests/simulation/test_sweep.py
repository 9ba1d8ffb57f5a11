"""What a sweep prints, and when it fails."""

import pytest
from msgspec.structs import replace

from tests.simulation.contract import Breach
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.sweep import sweep

PLAN = Plan(
    0,
    hubs=2,
    senders=(Actor("s", "publish", 0, "topic"),),
    readers=(Actor("r", "program", 1, "topic"),),
    steps=(Step(0, "stop", 1, lasts_s=2), Step(1, "send", 0, "s", count=2)),
)


@pytest.fixture
def verdict(monkeypatch):
    breaches = []
    monkeypatch.setattr("tests.simulation.sweep.breaches_of", lambda _history: breaches)
    return breaches


def test_a_false_alarm_has_a_rate_and_does_not_fail(verdict, capsys):
    verdict.append(Breach("false gap: program", ""))
    assert sweep([PLAN]) == 0
    assert "1 (100.0%) false gap: program; seeds 0" in capsys.readouterr().out


def test_a_blocking_breach_fails_with_the_story_of_its_message(verdict, capsys):
    verdict.append(Breach("repeat: publish to program", "", ("s", 2)))
    assert sweep([PLAN]) == 1
    text = capsys.readouterr().out
    parts = "1 fault  stop", "(TOPIC_LANES) for machine 1", "s accepted s#2", "1 healed", "r got s#2", "0 confirmed s#2"
    assert sorted(parts, key=text.index) == list(parts)
    assert "s#1" not in text


def test_a_fault_that_never_took_effect_is_listed(verdict, capsys):
    assert sweep([replace(PLAN, steps=(*PLAN.steps, Step(1, "replay", 0)))]) == 0
    assert "never took effect: replay\n" in capsys.readouterr().out


def test_a_step_with_a_wrong_argument_fails_its_seed(verdict):
    assert sweep([replace(PLAN, steps=(Step(0, "crash", 1, "nobody"),))]) == 1
