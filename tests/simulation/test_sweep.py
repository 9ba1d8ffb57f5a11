"""What a sweep prints, and when it fails."""

import pytest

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
