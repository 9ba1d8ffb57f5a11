"""The messages and schedules that a member has left in queues, after its removal."""

from pathlib import Path
from typing import Literal

import pytest
import trio
from trio.testing import MockClock

from dep2p import Identity, Node, QueueSettings, Realm
from dep2p.protocols.queues.flow.schedule import Timing
from dep2p.protocols.queues.operations.schedules import ListSchedules, SetSchedule
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.realm.realm_nodes import until


async def bodies_up_to_the_last(node: Node, channel: str) -> list[bytes]:
    found: list[bytes] = []
    async with node.queues.of().consume("jobs", channel, exclusive=channel == "ordered") as messages:
        async for message in messages:
            await message.finish()
            if message.body == b"last":
                break
            found.append(message.body)
    return found


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("setting", ["keep", "drop"])
async def test_the_messages_of_a_removed_member_stay_or_go(
    tmp_path: Path, setting: Literal["keep", "drop"], restarts: bool
) -> None:
    network, realm, identity = MemoryNetwork(), Realm.generate("team"), Identity.generate()
    chosen = QueueSettings(removed_members_messages=setting)

    async def check(node: Node) -> None:
        queues, kept = node.queues.of(), [b"dead", b"bob", b"eve", b"bob", b"eve"]
        assert await queues.replay_all("jobs", "replayed") == 1
        await queues.publish("jobs", b"last", key="k")
        for channel, whole in (("shared", kept), ("ordered", kept), ("replayed", [*kept[1:], b"dead"])):
            assert await bodies_up_to_the_last(node, channel) == (whole if setting == "keep" else [b"bob"] * 2)
        counts = [each.counts.get("dropped_author_removed") for each in (await queues.info("jobs")).channels]
        assert counts == [None if setting == "keep" else 3] * 3

    first = QueueSettings() if restarts else chosen
    async with (
        Node.open(realm, host=network.host(identity), identity=identity, data_dir=tmp_path, queues=first) as ann,
        open_nodes(2, realm=realm, network=network) as (bob, eve),
    ):
        await ann.queues.of().create("jobs")
        for channel in ("shared", "ordered", "replayed"):
            await ann.queues.of().create_channel("jobs", channel, exclusive=channel == "ordered")
        for node in (bob, eve):
            await node.connect(ann.listen_addrs()[0])
        await eve.queues.at(ann.peer_id).publish("jobs", b"dead")
        async with ann.queues.of().consume("jobs", "replayed", count=1) as messages:
            async for message in messages:
                await message.reject("no")
        for node, body in ((bob, b"bob"), (eve, b"eve")) * 2:
            await node.queues.at(ann.peer_id).publish("jobs", body, key="k")
        await ann.governance().remove(eve.peer_id)
        if not restarts:
            await check(ann)
    if restarts:
        host = MemoryNetwork().host(identity)
        async with Node.open(realm, host=host, identity=identity, data_dir=tmp_path, queues=chosen) as ann:
            await check(ann)


async def test_the_schedule_of_a_removed_member_waits_until_another_one_sets_it(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, eve):
        queues, engine = ann.queues.of(), ann.queues.ownership.engine
        start_us = engine.wall_us()
        engine.wall_us = lambda: start_us + int(trio.current_time() * 1e6)
        await queues.create("jobs")
        queue = engine.registry.find(ann.realm().realm_id, "jobs")
        request = SetSchedule(queue="jobs", schedule="tick", timing=Timing(every_s=20), body=b"x")
        await eve.queues.at(ann.peer_id).ask(request)
        await until(lambda: queue.items == 1)
        await ann.governance().remove(eve.peer_id)
        await trio.sleep(60)
        (schedule,) = (await queues.ask(ListSchedules(queue="jobs"))).schedules
        assert queue.items == 1 and eve.peer_id in schedule.problem
        await queues.ask(request)
        await until(lambda: queue.items > 1)
