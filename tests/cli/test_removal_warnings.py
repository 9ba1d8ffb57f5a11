"""What `dep2p realm remove` says about invites."""

from types import SimpleNamespace

import trio

from dep2p.cli.commands.realm.ledger import warn_of_side_effects
from dep2p.testing import open_nodes


async def test_removing_an_admin_names_its_invites_and_no_others(autojump_clock):
    async with open_nodes(2) as (staying, leaving):
        await staying.governance().rotate()
        await trio.sleep(10)
        await leaving.governance().invite()
        (invite,) = leaving.governance().ledger().invites
        await staying.governance().invite()
        await trio.sleep(10)
        before, warnings = staying.governance().ledger(), []
        after = await staying.governance().remove(leaving.peer_id)
    warn_of_side_effects(SimpleNamespace(warn=warnings.append), before, after)
    assert [f"had created the invite {invite.id}" in each for each in warnings] == [True]
