"""`python -m tests.simulation --with NAME --seed N` shrinks and shows a case that fails here."""

import pytest

from tests.effort import examples
from tests.simulation import slow_days
from tests.simulation.bounds import DECIDING, PACING, names_in, value_of
from tests.simulation.contract import breaches_of
from tests.simulation.days import reboot_plan
from tests.simulation.draft import Draft
from tests.simulation.features import FEATURES, NAMES, NOT_PASSED, PASSED, featured_plan_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.plan_files import read_plan, write_plan
from tests.simulation.virtual import simulate

IN_MAKE_TEST = {"restore", "replace", "move-capture", "groups", "bridge"}
"""A seed costs seconds, so `make test-long` has those of the other features."""
SLOW_DAY_SEED = 6
"""Its slow subscriber has a quick neighbour, so only its own node keeps the backlog."""


def cases():
    for seed, name in enumerate(FEATURES):
        if name in PASSED:
            marks = [pytest.mark.real] if name == "old-members" else []  # it runs git
            yield pytest.param(name, seed, marks=marks if name in IN_MAKE_TEST else [*marks, pytest.mark.long])


@pytest.mark.long_except("restore-0", "replace-2", "move-capture-7", "groups-14")
@pytest.mark.parametrize(("name", "seed"), list(cases()))
def test_a_feature_keeps_the_contract(name, seed):
    history = simulate(featured_plan_of(seed, [name]))
    assert breaches_of(history) == []
    assert any(each.what == "got" for each in history.events)


@pytest.mark.long_except("1", "2", "9", "22")
@pytest.mark.parametrize("seed", range(40))
def test_a_reboot_beside_a_program_that_is_behind_has_no_blocking_breach(seed):
    assert [each for each in breaches_of(simulate(reboot_plan(seed))) if each.is_blocking] == []


@pytest.mark.long
@pytest.mark.parametrize("kind", slow_days.KINDS)
def test_a_steady_reader_of_each_kind_gets_a_backlog_of_hours(kind):
    draft = Draft(Plan(SLOW_DAY_SEED, hubs=2, options=("seats",)))
    slow_days.slow_day(draft, kind)
    assert breaches_of(simulate(draft.plan)) == []


def test_seeds_draw_every_feature_that_is_allowed_and_no_other():
    def drawn(allowed):
        return {each for seed in range(300) for each in featured_plan_of(seed, allowed=allowed).options}

    assert drawn(NAMES) >= {*FEATURES, *NOT_PASSED}
    assert drawn(["deploy", "alarm"]) & set(NAMES) == {"deploy", "alarm"}


def test_a_plan_with_any_features_is_whole_and_survives_its_file(tmp_path):
    for seed in range(examples(300)):
        plan = featured_plan_of(seed, allowed=NAMES)
        assert len(plan.actors) == len(plan.senders) + len(plan.readers)
        assert all(each.machine < plan.machines and each.actor in ("", *plan.actors) for each in plan.steps)
        write_plan(plan, tmp_path / "plan.json")
        assert read_plan(tmp_path / "plan.json") == plan


def test_every_declared_bound_exists():
    assert all(value_of(name) > 0 for name in names_in(PACING, DECIDING))
    with pytest.raises(LookupError, match="rename or delete it"):
        value_of("delivery:NO_SUCH_MAX")


@pytest.mark.parametrize(("items", "is_reached"), [(2, True), (500, False)])
def test_a_run_reports_a_shrunk_bound_only_if_it_reaches_it_and_then_restores_it(items, is_reached):
    name = "protocols.mqtt.routing:_CACHED_MAX"
    usual, steps = value_of(name), (Step(0, "send", 0, "s", count=10),)
    actors = {"senders": (Actor("s", "mqtt1", 0, "topic", topics=10),), "readers": (Actor("r", "mqtt1", 0, "topic"),)}
    history = simulate(Plan(0, machines=1, steps=steps, bounds=((name, items),), **actors))
    assert (name in history.reached_bounds) == is_reached
    assert value_of(name) is usual
