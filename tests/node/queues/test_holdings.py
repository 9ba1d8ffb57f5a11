"""What a member's removal would cut off."""

import pytest
import trio

from dep2p.node.wiring.queue_holdings import HoldingsSearch
from dep2p.testing import MemoryNetwork, open_nodes


async def holdings(admin, member):
    (joined,) = admin.joined_realms()
    search = HoldingsSearch("test", joined.membership, await admin.queues.hosts(), admin.queues.at)
    return [(each.what, each.command) for each in (await search.of(member.peer_id)).holdings]


@pytest.mark.parametrize("away_s", [0, 1, 120], ids=["up", "just gone", "down"])
async def test_a_shard_and_an_only_copy_are_named_also_while_their_member_is_away(autojump_clock, away_s):
    network = MemoryNetwork()
    async with open_nodes(3, network=network) as (admin, hub, laptop):
        await hub.queues.of().create("orders", {"partitions": 2}, nodes=["home", laptop.peer_id])
        await laptop.queues.of().create("log", {"capture": "doors.>"})
        for each in (admin, laptop):
            await each.queues.of().create("events", {"capture": "events.>"})
        await trio.sleep(30)
        for each in (admin, hub) if away_s else ():
            network.partition(each.peer_id, laptop.peer_id)
        await trio.sleep(away_s)
        name = "NAME" if away_s else "log"
        found = await holdings(admin, laptop)
        assert found[:2] == [
            ("partition 2 of the queue 'orders'", "dep2p queue move orders 2 MEMBER --realm test"),
            (
                "the only copy of the capture of 'doors.>'",
                f"dep2p queue create {name} --capture 'doors.>' --realm test  # on another member",
            ),
        ]
        unknown = ["the queue 'log', with an unknown number of unfinished messages"]
        assert [what for what, _ in found[2:]] == (unknown if away_s else [])
        assert await holdings(hub, admin) == []


async def test_a_shard_is_named_while_its_controller_is_down_and_a_queue_if_it_has_jobs(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(3, network=network) as (admin, hub, laptop):
        await hub.queues.of().create("orders", nodes=[laptop.peer_id])
        await laptop.queues.of().create("empty")
        await (await laptop.queues.of().create("inbox")).publish_many([b"job"] * 2)
        await trio.sleep(30)
        network.partition(admin.peer_id, hub.peer_id)
        assert [what for what, _ in await holdings(admin, laptop)] == [
            "a partition of the queue 'orders'",
            "the queue 'inbox', with 2 unfinished messages",
        ]
