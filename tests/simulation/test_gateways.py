"""Newcomers during a restart take no backlog, and tables of readers travel as changes."""

import pytest

from dep2p.protocols.delivery.readers import changes
from tests.simulation.contract import breaches_of
from tests.simulation.features import featured_plan_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


def breaches_with_newcomers(kind):
    plan = Plan(
        0,
        senders=(Actor("s", "publish", 0, "topic"),),
        readers=(Actor("r", "program", 1, "topic", newcomers=3),),
        steps=(Step(0, "send", 0, "s"), Step(5, kind, 1, lasts_s=15), Step(10, "send", 0, "s", count=5)),
    )
    return [each.kind for each in breaches_of(simulate(plan))]


@pytest.mark.parametrize("kind", ["stop", "kill"])
def test_newcomers_cost_a_reconnecting_subscription_nothing(kind):
    assert breaches_with_newcomers(kind) == []


def test_the_checker_finds_a_newcomer_that_keeps_the_seat(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.delivery.seats.parts.Seat.awaits_reconnection", False)
    assert "false receipt: publish to program" in breaches_with_newcomers("stop")


def test_small_tables_travel_as_changes(monkeypatch):
    bases, fits = [], changes._fits
    monkeypatch.setattr(changes, "_fits", lambda base, change: bases.append(base) or fits(base, change))
    assert breaches_of(simulate(featured_plan_of(3, ["table-changes", "deploy"]))) == []
    assert min(len(each.rows) for each in bases) < 4
