"""The checker holds the product to the rules on restarts."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


def kinds_of_breaches(kind, pause_s):
    steps = [Step(each, "send", 0, "s") for each in range(0, 110 + pause_s, 30)] + [Step(70, "deploy", 1, "r", pause_s)]
    readers = Actor("r", kind, 1, "topic"), Actor("other", "program", 0, "topic")
    steps.sort(key=lambda each: each.at_s)
    history = simulate(Plan(0, senders=(Actor("s", "publish", 0, "topic"),), readers=readers, steps=tuple(steps)))
    return [each.kind for each in breaches_of(history)]


@pytest.mark.parametrize("pause_s", [240, 340])
@pytest.mark.parametrize("kind", ["program", "group"])
def test_a_paused_deploy_misses_nothing_or_is_told(kind, pause_s):
    assert kinds_of_breaches(kind, pause_s) == []


def test_the_checker_finds_a_service_that_has_only_a_minute(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.delivery.seats.lifetimes.DEPLOY_S", 60)
    assert kinds_of_breaches("program", 240) == ["missed in a restart: program"]


def test_the_checker_finds_a_late_service_that_is_not_told(monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.programs.seats.ProgramSeats._tell_late", lambda *_, **__: None)
    assert kinds_of_breaches("program", 340) == ["restart without a gap: program"]
