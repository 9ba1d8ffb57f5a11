"""`python -m tests.simulation --with NAME --seed N` shrinks and shows a case that fails here."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.features import FEATURES, NAMES, NOT_PASSED, PASSED, featured_plan_of
from tests.simulation.plan_files import read_plan, write_plan
from tests.simulation.virtual import simulate


@pytest.mark.parametrize(("name", "seed"), [(name, seed) for seed, name in enumerate(FEATURES) if name in PASSED])
def test_a_feature_keeps_the_contract(name, seed):
    history = simulate(featured_plan_of(seed, [name]))
    assert breaches_of(history) == []
    assert any(each.what == "got" for each in history.events)


def test_seeds_draw_every_feature_that_is_allowed_and_no_other():
    def drawn(allowed):
        return {each for seed in range(300) for each in featured_plan_of(seed, allowed=allowed).options}

    assert drawn(NAMES) >= {*FEATURES, *NOT_PASSED}
    assert drawn(["deploy", "alarm"]) & set(NAMES) == {"deploy", "alarm"}


def test_a_plan_with_any_features_is_whole_and_survives_its_file(tmp_path):
    for seed in range(300):
        plan = featured_plan_of(seed, allowed=NAMES)
        assert len(plan.actors) == len(plan.senders) + len(plan.readers)
        assert all(each.machine < plan.machines and each.actor in ("", *plan.actors) for each in plan.steps)
        write_plan(plan, tmp_path / "plan.json")
        assert read_plan(tmp_path / "plan.json") == plan
