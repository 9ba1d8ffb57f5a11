"""Each scenario of sessions, streams and services has one outcome on all openings, however long the program waits."""

import logging

import pytest

from dep2p.testing import run_seeded
from tests.kinds.openings.scenarios import services, sessions, streams  # noqa: F401  (they add their rows)
from tests.kinds.openings.scenarios.table import ROWS
from tests.kinds.openings.virtual_world import virtual_world
from tests.kinds.openings.world import OPENINGS
from tests.seeding import seed_of

WAITS_S = {"seconds": 5, "minutes": 420, "hours": 7_300}


def cases():
    for row in ROWS:
        name = f"{row.scenario.__module__.rpartition('.')[2]}.{row.scenario.__name__}"
        for label, wait_s in WAITS_S.items() if row.waits else [("once", None)]:
            for opening in OPENINGS:
                marks = [pytest.mark.long, pytest.mark.timeout(600)] if label == "hours" else []
                if opening == "blocking":
                    marks.append(pytest.mark.threads)
                yield pytest.param(row, wait_s, opening, id=f"{name}-{label}-{opening}", marks=marks)


@pytest.mark.parametrize(("row", "wait_s", "opening"), list(cases()))
def test_a_scenario_has_the_same_outcome_on_every_opening(row, wait_s, opening, caplog, request):
    async def run():
        async with virtual_world(opening) as world:
            return await (row.scenario(world, wait_s) if row.waits else row.scenario(world))

    expected = row.outcome
    if opening != "node" and row.of_clients is not None:
        expected = row.of_clients
    if opening == "blocking" and row.of_blocking is not None:
        expected = row.of_blocking
    if callable(expected):
        expected = expected(wait_s)
    assert run_seeded(run, seed=seed_of(request.node.name)) == expected
    assert not [each.getMessage() for each in caplog.records if each.exc_info or each.levelno >= logging.ERROR]
