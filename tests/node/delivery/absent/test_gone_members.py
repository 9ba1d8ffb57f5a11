"""How long a node keeps the last table of readers of a member that is gone."""

from functools import partial

import trio

from tests.node.realm.absent_crowds_setup import read
from tests.node.realm.crowd import Crowd, known_readers


async def test_only_a_forgotten_members_table_stays_to_correct_older_ones(tmp_path, autojump_clock):
    crowd = Crowd(tmp_path)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        switch_off = await crowd.start(nursery, "laptop", hub, partial(read, []))
        await trio.sleep(10)
        await switch_off()
        await trio.sleep(60)
        hub.forget_member(crowd.peer("laptop"))
        await trio.sleep(10)
        async with crowd.short_run(hub) as script, script.subscribe("orders"):
            await trio.sleep(10)
        directory = known_readers(hub).directory
        assert script.peer_id in directory.members
        await trio.sleep(1_900)
        assert script.peer_id not in directory.members
        assert directory.get(crowd.peer("laptop")).is_gone
