"""Plain publishes whose loss nobody can count are still reported."""

import pytest
import trio

from tests.node.pubsub.hub_changes_setup import open_site
from tests.node.pubsub.topologies_setup import realm_of


def counted(nodes, ending):
    return [sum(count for name, count in each.counters().items() if name.endswith(ending)) for each in nodes]


async def test_leaves_that_used_a_failed_hub_say_so(autojump_clock):
    async with open_site() as site:
        hub = await site.add()
        author, reader, _idle = leaves = [await site.add(hub, leaf=True) for _ in range(3)]
        await site.read(reader, "flow")
        await author.publish("flow", b"0")
        hub.host.kill()
        await trio.sleep(60)
        assert counted(leaves, "hubs_lost_in_use") == [1, 1, 0]


@pytest.mark.long_except("False")
@pytest.mark.parametrize("has_stopped", [False, True])
async def test_a_reader_that_was_cut_off_says_if_it_cannot_ask_the_author(autojump_clock, tmp_path, has_stopped):
    async with open_site() as site:
        hub = await site.add(relay=True)
        author, reader = await site.add(hub, data_dir=tmp_path), await site.add(hub)
        await site.read(reader, "flow")
        await author.publish("flow", b"0")
        await trio.sleep(1)
        for other in (hub, author):
            site.network.partition(reader.peer_id, other.peer_id)
            await reader.host.disconnect(other.peer_id)
        await author.publish("flow", b"1", on_no_peers="ok")
        if has_stopped:
            author.host.kill()
        await trio.sleep(60)
        site.network.heal()
        await trio.sleep(120)
        assert counted([reader], "authors_lost_during_outage") == [has_stopped]


@pytest.mark.parametrize(("end", "reports"), [("dies", [1]), ("closes", [0, 1]), ("drains", [0, 0])])
async def test_a_reader_that_leaves_a_busy_group_without_notice_is_reported(autojump_clock, end, reports):
    async with open_site() as site:
        author, stays, leaves = await realm_of(site, 3)
        async with stays.subscribe("jobs", group="workers"), leaves.subscribe("jobs", group="workers") as messages:
            await trio.sleep(10)
            for _ in range(40):
                await author.publish("jobs", b"")
            await trio.sleep(0.2)
            if end == "dies":
                leaves.host.kill()
            elif end == "closes":
                messages.close()
            else:
                await leaves.drain()
            await trio.sleep(60)
            assert counted([stays, leaves], "group_readers_lost_in_use")[: 1 + (end != "dies")] == reports
