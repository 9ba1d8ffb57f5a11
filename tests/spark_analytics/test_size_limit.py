"""The report names a member whose size limit is lower than that of the others, and blames no other."""

import trio

from dep2p.spark_analytics.api import analyze
from dep2p.testing import run_seeded
from tests.kinds.sizes.rollout import MIB, RAISED, around, each_large, rollout


async def ignore(_message):
    pass


async def publish_traced(folder, large):
    async with rollout() as world:
        nodes = [await world.add(limit, trace_dir=folder) for limit in (RAISED, RAISED, RAISED, MIB)]
        for node in nodes[1:]:
            node.on_message("news")(ignore)
        await trio.sleep(10)
        for body in around(large) * 4:
            await nodes[0].publish("news", body)
            await trio.sleep(0.2)
        await trio.sleep(20)
        return nodes[-1].peer_id


@each_large
def test_only_that_member_is_named(tmp_path, large):
    low = run_seeded(publish_traced, tmp_path, large)
    findings = [each for each in analyze(tmp_path).findings if each.level != "note"]
    assert [(each.subject, each.evidence["rejects"]) for each in findings if each.kind == "rejecting"] == [(low, 4)]
    assert {each.subject for each in findings} <= {low, "news"}
