"""A wrong argument for another member's queue gets the advice of a local one."""

import pytest

from dep2p.cli.framework.errors import describe
from dep2p.control.errors import error_from_problem
from dep2p.daemon.problems import problem_of
from dep2p.errors import ProtocolError
from dep2p.errors.codes import ERRORS
from dep2p.testing import open_nodes


def advice_for(error):
    """Return the code and the advice over HTTP, and on the command line."""
    problem = problem_of(error)
    at_client = error_from_problem(problem, problem["status"])
    assert type(error) is type(at_client) is ProtocolError
    return problem["code"], problem["try"], *describe(at_client).tries


@pytest.mark.parametrize(
    "call",
    [
        lambda queues: queues.publish("jobs", b"x", delay_s=60 * 86_400),
        lambda queues: queues.create("jobs", {"order": "x"}),
    ],
    ids=["publish", "create"],
)
async def test_the_advice_is_to_correct_it(autojump_clock, call):
    async with open_nodes(2) as (host, other):
        await host.queues.of().create("jobs", access={"administer": "members"})
        with pytest.raises(ProtocolError) as raised:
            await call(other.queues.at(host.peer_id))
    assert advice_for(raised.value) == ("D5007", *[ERRORS["D1005"].what_to_try] * 2)


def test_a_broken_protocol_keeps_its_advice():
    assert advice_for(ProtocolError("DELIVER is cut off")) == ("D5007", *[ERRORS["D5007"].what_to_try] * 2)
