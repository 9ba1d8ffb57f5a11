"""`check` names the tokens that are in use and expire soon."""

import pytest

from dep2p.config.loader import load_config
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor.service import NodeMonitor
from dep2p.daemon.api.monitor.token_findings import token_findings
from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import open_nodes

DAY_S = 86_400


@pytest.mark.parametrize(
    ("life_days", "used_day", "stays_open", "today", "is_named"),
    [
        (90, 79, False, 80, True),
        (90, 1, True, 80, True),
        (90, 1, False, 80, False),
        (90, 70, True, 70, False),
        (90, 89, False, 91, False),
        (1, 0, True, 0.5, False),
        (1, 0, True, 0.8, True),
        (None, 0, True, 80, False),
    ],
)
async def test_a_token_in_use_is_named_before_it_expires(tmp_path, life_days, used_day, stays_open, today, is_named):
    day = 0
    table = TokenTable(tmp_path / "tokens.json", lambda: day * DAY_S)
    token, _ = await table.create("billing", RightSet(["observe"]), life_days and life_days * DAY_S)
    await table.create("unused", RightSet(["observe"]), 90 * DAY_S)
    day = used_day
    with table.in_use(token):
        day = today
        while_open = table.expiring()
    text = "".join(each.text for each in token_findings(while_open if stays_open else table.expiring()))
    assert ("billing" in text) == is_named
    assert "unused" not in text


async def test_the_daemon_reports_it(tmp_path, autojump_clock):
    config = load_config(flags={"node.data_dir": str(tmp_path), "control.socket": "/unused"})
    async with open_nodes(1) as (node,), open_control(node, config) as control:
        token, _ = await control.tokens.create("billing", RightSet(["observe"]), DAY_S)
        token.created_at_s -= 89 * DAY_S
        with control.tokens.in_use(token):
            findings = await NodeMonitor(control).findings()
    assert ["billing" in each.text for each in findings if each.kind == "token"] == [True]
