"""Wherever a command waits past its ``ttl_s``, it does not run, and those who must know are told."""

import pytest

from tests.simulation.deadlines.door import play_door
from tests.simulation.deadlines.places import PLACES


@pytest.mark.parametrize("name", PLACES)
def test_a_command_that_has_waited_too_long_does_not_run(name):
    day, plan, expected = PLACES[name]
    run = play_door(day, **plan)
    assert run.ages_s == []
    assert (run.receipt, run.gaps, set(run.others) - {"warm"}) == expected
