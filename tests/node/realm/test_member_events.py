"""One member's event costs a node the same, however many members it remembers.

The cost is the number of lines of dep2p that run, which does not depend on the machine.
"""

import pytest
import trio

from dep2p import InviteTerms, Realm
from tests.node.realm.crowd import DEVICE, ENDED_RUN, SERVER, Crowd, identities
from tests.node.realm.member_events_setup import lines_by_function

FEW, MANY = 100, 600


async def cost_of_a_visit(root, count, marks, *, has_ledger=False):
    """A leaf joins a daemon that has stored readers, subscribes, and ends. A full member would be told of them all."""
    crowd, members = Crowd(root), identities(count)
    if has_ledger:
        await crowd.govern("hub", members)
    crowd.store("hub", members, marks)

    async def visit():
        async with crowd.short_run(hub, leaf=True) as node, node.subscribe("news"):
            await trio.sleep(10)
            assert hub.membership().is_up(node.peer_id)
        await trio.sleep(20)

    async with crowd.daemon("hub") as hub:
        crowd.declare(hub, members, "orders")
        if has_ledger:
            crowd.realm = Realm.from_invite(await hub.governance().invite(InviteTerms(uses=9))).realm
        async with crowd.short_run(hub, leaf=True):
            await visit()
            await trio.sleep(60)
            with lines_by_function() as counts:
                await visit()
    return counts


@pytest.mark.parametrize(
    ("marks", "has_ledger"),
    [(ENDED_RUN, False), (DEVICE, False), (DEVICE, True)],
    ids=["ended-runs", "devices", "ledger"],
)
async def test_a_visit_runs_no_line_for_each_stored_member(tmp_path, autojump_clock, marks, has_ledger):
    few = await cost_of_a_visit(tmp_path / "few", FEW, marks, has_ledger=has_ledger)
    many = await cost_of_a_visit(tmp_path / "many", MANY, marks, has_ledger=has_ledger)
    assert {code.co_qualname: lines for code, lines in (many - few).items() if lines >= MANY - FEW} == {}


async def test_the_dials_of_absent_servers_take_no_longer_among_more(tmp_path, autojump_clock):
    few, many = [await cost_of_a_visit(tmp_path / str(count), count, SERVER) for count in (FEW, MANY)]
    assert many.total() < 1.2 * few.total()
