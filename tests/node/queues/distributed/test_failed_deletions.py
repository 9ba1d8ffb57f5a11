"""A change that fails has changed nothing, or says which part has happened."""

import pytest
import trio

from dep2p import ChannelLimits, QueueLimits, RejectMessage
from dep2p.node.queues.distributed.shard_client import ShardClient
from dep2p.node.queues.types import UNREACHABLE_ERRORS
from dep2p.protocols.queues.admin import (
    DeleteChannel,
    DeleteDeadLetters,
    DeleteQueue,
    EmptyQueue,
    PauseQueue,
    ReplayDeadLetters,
)
from tests.node.queues.distributed.distributed_setup import cluster, key_at, make, shards

DELETIONS = {
    r"messages \(3\)": EmptyQueue(queue="jobs", channel="waiting"),
    r"dead letters \(3\)": DeleteDeadLetters(queue="jobs", channel="dead", all=True),
    "messages and dead letters": DeleteChannel(queue="jobs", channel="dead"),
    "the messages": DeleteQueue(queue="jobs"),
}


async def fill(nodes):
    """Give each shard three waiting messages and three dead letters, and return the controller's queues."""

    async def reject(_job):
        raise RejectMessage("no")

    queues = nodes.sides[0].queues
    await make(queues, nodes.sides, 2)
    await queues.create_channel("jobs", "waiting")
    async with queues.consumer("jobs", "dead", reject):
        for side in nodes.sides:
            for key in key_at(await queues.route("jobs"), side.peer, count=3):
                await queues.publish("jobs", b"x", key=key)
        await trio.sleep(5)
    return queues


@pytest.mark.parametrize("what", DELETIONS)
async def test_nothing_is_deleted_while_a_node_is_down(autojump_clock, what):
    async with cluster(2) as nodes:
        queues = await fill(nodes)
        await nodes.kill(1)
        with pytest.raises(UNREACHABLE_ERRORS):
            await queues.ask(DELETIONS[what])
        info = await queues.info(shards(nodes.sides[0])[0])
        assert {each.name: each.ready + each.dead for each in info.channels} == {"waiting": 3, "dead": 3}


@pytest.mark.parametrize("what", DELETIONS)
async def test_the_error_says_what_is_gone_if_a_node_fails_in_between(autojump_clock, monkeypatch, what):
    reach = ShardClient.reach

    async def reach_and_kill(client, shards_by_node):
        await reach(client, shards_by_node)
        if nodes.sides[1].peer in shards_by_node:
            await nodes.kill(1)

    async with cluster(2) as nodes:
        queues = await fill(nodes)
        with monkeypatch.context() as patched:
            patched.setattr(ShardClient, "reach", reach_and_kill)
            is_recorded = isinstance(DELETIONS[what], DeleteChannel)
            said = "is recorded" if is_recorded else rf"{what} of partition \d+ are already deleted"
            with pytest.raises(UNREACHABLE_ERRORS, match=said):
                await queues.ask(DELETIONS[what])
        await nodes.restart(1)
        await trio.sleep(60)
        if is_recorded:
            for side in nodes.sides:
                assert [each.name for each in (await side.queues.info(shards(side)[0])).channels] == ["waiting"]
        else:
            await queues.ask(DELETIONS[what])


async def test_a_replay_and_a_pause_say_which_shards_they_have_reached(autojump_clock):
    async with cluster(2) as nodes:
        queues = await fill(nodes)
        await nodes.kill(1)
        with pytest.raises(UNREACHABLE_ERRORS, match=r"dead letters \(3\) of partition \d+ are already replayed"):
            await queues.ask(ReplayDeadLetters(queue="jobs", channel="dead", all=True))
        with pytest.raises(UNREACHABLE_ERRORS, match="is recorded"):
            await queues.ask(PauseQueue(queue="jobs", channel="dead"))
        channel = (await queues.info(shards(nodes.sides[0])[0])).channel("dead")
        assert (channel.ready, channel.dead, channel.is_paused) == (3, 0, True)


CHANGES = {
    "pause": (lambda queues: queues.pause("jobs", "waiting"), lambda info: info.channel("waiting").is_paused),
    "pause all": (lambda queues: queues.pause_all("jobs"), lambda info: info.is_paused),
    "resume": (lambda queues: queues.resume("jobs", "dead"), lambda info: not info.channel("dead").is_paused),
    "rate": (
        lambda queues: queues.set_limits("jobs", QueueLimits(publish_per_s=8)),
        lambda info: info.limits.publish_per_s == 4,
    ),
    "time limit": (
        lambda queues: queues.set_limits("jobs", msg_timeout_max_s=7_200),
        lambda info: info.options.msg_timeout_max_s == 7_200,
    ),
    "attempts": (
        lambda queues: queues.set_channel_limits("jobs", "dead", ChannelLimits(max_attempts=9)),
        lambda info: info.max_attempts_of("dead") == 9,
    ),
    "retention": (
        lambda queues: queues.set_retention("jobs", retention_items=7),
        lambda info: info.options.retention_items == 7,
    ),
    "size": (lambda queues: queues.set_message_size("jobs", 77), lambda info: info.options.message_bytes_max == 77),
}


@pytest.mark.parametrize("name", CHANGES)
async def test_a_change_holds_while_a_node_is_down_and_reaches_it_when_it_returns(autojump_clock, name):
    change, is_in_force = CHANGES[name]
    async with cluster(2) as nodes:
        queues = await fill(nodes)
        await queues.pause("jobs", "dead")
        await nodes.kill(1)
        with pytest.raises(UNREACHABLE_ERRORS, match="is recorded"):
            await change(queues)
        await trio.sleep(70)
        assert is_in_force(await queues.info(shards(nodes.sides[0])[0]))
        await nodes.restart(1)
        await nodes.sides[1].at(nodes.sides[0]).listing()  # a member dials the others when it starts
        await trio.sleep(2.5)
        assert is_in_force(await nodes.sides[1].queues.info(shards(nodes.sides[1])[0]))
