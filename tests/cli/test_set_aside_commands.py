"""What ``dep2p queue durable drop`` asks, and what a refused ``retry`` advises."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from dep2p.cli.commands.queue import durables
from dep2p.errors import AccessDeniedError
from dep2p.protocols.queues.clients.operations import BaseQueues
from tests.daemon.api.harness import serving


@pytest.fixture
def run(cli):
    with serving() as served:
        served.call(served.control.nursery.start, served.node.queues.engine.run)
        yield lambda *words: cli("--socket", str(served.socket), "queue", *words)


def listed(count):
    return AsyncMock(return_value=[SimpleNamespace(id=str(number)) for number in range(count)])


@pytest.mark.parametrize(
    ("listing", "which", "ids"),
    [
        (listed(2), "the 2 messages", ["0", "1"]),
        (listed(1_001), "over 1,000 messages", None),
        (AsyncMock(side_effect=AccessDeniedError("no queue-consume")), "all messages", None),
    ],
)
def test_a_drop_says_how_many_go_and_gives_up_only_those(run, listing, which, ids):
    with (
        patch.object(BaseQueues, "set_aside", listing),
        patch.object(BaseQueues, "drop_set_aside", AsyncMock(return_value=2)) as drop,
    ):
        refused = run("durable", "drop", "events", "d")
        assert which in refused.err and "behind stay" in refused.err and not drop.called
        with patch.object(durables, "ask"):
            assert run("durable", "drop", "events", "d").code == 0
        drop.assert_called_once_with("events", "d", ids)


def test_a_drop_that_has_found_nothing_gives_up_nothing(run):
    with patch.object(BaseQueues, "set_aside", listed(0)), patch.object(BaseQueues, "drop_set_aside") as drop:
        assert "dropped: 0" in run("durable", "drop", "events", "d").err and not drop.called


def test_a_refused_retry_gives_no_advice_about_fields(run):
    run("create", "jobs")
    refused = run("durable", "retry", "jobs", "d")
    assert "captures no topics" in refused.err and "are kept" in refused.err and "field" not in refused.err
