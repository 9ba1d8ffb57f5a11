"""Names that a node announces reach the members, and leave the room of programs alone."""

import trio

from dep2p.protocols.realm.statement import GROUPS_MAX, TopicGroup
from dep2p.testing import open_nodes

KIND = "$dep2p/test"


async def test_members_learn_of_names_and_of_their_end(autojump_clock):
    async with open_nodes(2) as (a, b):
        assert a.membership().announce(KIND, ["x", "y"]) == []
        await trio.sleep(5)
        assert b.membership().announced(KIND) == {"x": [a.peer_id], "y": [a.peer_id]}
        assert a.membership().announced(KIND) == {}
        a.membership().announce(KIND, [])
        await trio.sleep(5)
        assert b.membership().announced(KIND) == {}


async def test_groups_of_programs_go_first(autojump_clock):
    async with open_nodes(1) as (a,):
        membership = a.membership()
        membership.announce(KIND, ["x", "y"])
        membership.set_groups([TopicGroup(f"t{n:02}", "g") for n in range(GROUPS_MAX - 1)])
        assert membership.announce(KIND, ["x", "y"]) == ["y"]
        membership.set_groups([])
        assert membership.announce(KIND, ["x", "y"]) == []
