"""A running reader of plain publishes gets a gap if all copies were down at once, and none if one was always up."""

import pytest

from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import simulate


@pytest.mark.parametrize(
    ("copies", "second_stop_s", "seen"),
    [(2, 10, [1, "gap", 3]), (2, 25, [1, 2, 3]), (3, 10, [1, 2, 3])],
    ids=["together", "in turn", "beside a third"],
)
def test_a_gap_shows_that_no_copy_was_up(copies, second_stop_s, seen):
    captures = [Actor(f"c{number}", "capture", number, "topic0") for number in range(copies)]
    steps = [Step(at_s, "send", copies, "s") for at_s in (0, 12, 40)]
    steps += [Step(10, "stop", 0, lasts_s=5), Step(second_stop_s, "stop", 1, lasts_s=5)]
    plan = Plan(
        2,
        machines=copies + 1,
        hubs=copies + 1,
        senders=(Actor("s", "mqtt0", copies, "topic0"),),
        readers=(*captures, Actor("r", "durable", copies, "topic0")),
        steps=tuple(sorted(steps, key=lambda each: each.at_s)),
    )
    events = (each for each in simulate(plan).events if each.who == "r" and each.what in ("got", "gap"))
    assert [each.message[1] if each.message else "gap" for each in events][:3] == seen
