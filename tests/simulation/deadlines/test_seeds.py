"""Some seeds of the simulation of deadlines."""

import pytest

from tests.simulation.deadlines.play import simulate_deadlines


@pytest.mark.long_except("0", "1")
@pytest.mark.parametrize("seed", range(20))
def test_no_command_begins_late_and_each_miss_is_told(seed):
    breaches, missed = simulate_deadlines(seed)
    assert breaches == [] and missed > 0
