"""The seeds that `make search` tries. `DEP2P_TEST_SEED` chooses the first."""

import pytest

from tests.seeding import seed_of
from tests.simulation.contract import breaches_of
from tests.simulation.features import featured_plan_of
from tests.simulation.story import story_of
from tests.simulation.virtual import simulate


@pytest.mark.search
@pytest.mark.long
@pytest.mark.parametrize("number", range(500))
def test_a_new_seed_has_no_blocking_breach(number, record_property):
    seed = seed_of("contract") + number
    command = f".venv/bin/python -m tests.simulation --seed {seed}"
    record_property("repeat", f"{command} --verbose")
    record_property("pin", f"{command} --save tests/simulation/pinned/long/WHAT-MUST-HOLD.json")
    history = simulate(featured_plan_of(seed))
    blocking = [each for each in breaches_of(history) if each.is_blocking]
    assert not blocking, story_of(history.plan, blocking)
