"""`check` names jobs that could run and do not, and says nothing of waits that are by design."""

from contextlib import asynccontextmanager
from typing import get_args

import pytest
import trio

from dep2p import ChannelLimits, RetryMessage
from dep2p.client import MonitorQuery
from dep2p.daemon.api.monitor.stall_findings import stall_finding
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues import channel, exclusive_channel
from dep2p.protocols.queues.operations.moves import StageShard
from dep2p.protocols.queues.ordering.group_member import MemberCore
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.stalls import STALL_S, Stall, StallCause, StallClock
from dep2p.testing import MemoryRealm
from tests.node.queues.distributed.distributed_setup import cluster, make
from tests.node.queues.distributed.stalls_setup import publish_keys, spread_or_not
from tests.node.queues.nodes import queue_sides

NAMED_S = STALL_S + 30
both_modes = pytest.mark.parametrize("mode", ["normal", "fifo"])


class Site:
    """A queue, the members that store it, and what its workers have begun. A body is the seconds of its job."""

    def __init__(self, realm, members, jobs):
        self.realm, self.members, self.jobs, self.begun = realm, members, jobs, []
        self.queues = members[0].queues.of("test")

    def worker(self, mode="fifo", **options):
        async def handle(message):
            self.begun.append(message.body)
            if message.body == b"failing":
                raise RetryMessage("closed", delay_s=600)
            await trio.sleep(float(message.body))

        return self.jobs.consumer("billing", handle, mode=mode, drain_timeout_s=0, **options)

    async def findings(self, kind="stalled_jobs"):
        views = [await each.admin.monitor(MonitorQuery()) for each in self.members]
        return [f"{each.text}. {each.todo}" for view in views for each in view.attention if each.kind == kind]

    async def named(self):
        """Return the one finding that comes after three minutes, and stays."""
        await trio.sleep(STALL_S - 20)
        assert not await self.findings()
        await trio.sleep(50)
        (text,) = await self.findings()
        await trio.sleep(2)
        assert await self.findings() == [text]
        return text


@asynccontextmanager
async def site(is_distributed=False, **options):
    realm = MemoryRealm()
    async with realm.client(drain_timeout_s=0) as client, realm.client(drain_timeout_s=0) as other:
        nodes = [await other.peer_id()] if is_distributed else []
        yield Site(realm, [client, other], await client.queues.of("test").create("jobs", options, nodes=nodes))


@spread_or_not
async def test_a_barrier_behind_a_delayed_job_is_named_and_its_remedy_works(autojump_clock, is_distributed):
    async with site(is_distributed) as at, at.worker():
        delayed = await at.jobs.publish(b"0", key="a", delay_s=3_600)
        await at.queues.expand("jobs", 2)
        await publish_keys(at.jobs, b"0", 8)
        assert f"`dep2p queue deferred reschedule jobs {delayed} --delay 0 --realm test`" in await at.named()
        await at.queues.reschedule("jobs", [delayed], 0)
        await trio.sleep(20)
        assert (len(at.begun), await at.findings()) == (9, [])


async def test_a_barrier_behind_a_shard_that_is_away_is_named(autojump_clock):
    async with site(True) as at:
        controller, shard = [await each.peer_id() for each in at.members]
        await at.queues.create_channel("jobs", "billing", exclusive=True)
        await at.jobs.publish(b"0", key="a")
        await at.queues.expand("jobs", 2, nodes=[controller])
        await publish_keys(at.jobs, b"0", 8)
        at.realm.network.partition(controller, shard)
        assert "queue replace jobs" in await at.named()
        at.realm.network.heal()


async def test_a_partition_that_stays_closed_without_a_reason_is_named(autojump_clock, monkeypatch):
    monkeypatch.setattr(Queue, "passed", lambda *_: None)
    async with site(True) as at, at.worker():
        await at.jobs.publish(b"0", key="a")
        await at.queues.expand("jobs", 2)
        await publish_keys(at.jobs, b"0", 8)
        assert "makes no progress" in await at.named()


@both_modes
async def test_too_many_delayed_jobs_are_named(autojump_clock, monkeypatch, mode):
    monkeypatch.setattr(channel, "_DEFERRED_MAX", 5)
    async with site() as at, at.worker(mode):
        await at.jobs.publish_many([b"0"] * 6, delay_s=3_600)
        await at.jobs.publish(b"0")
        assert "a million delayed jobs" in await at.named()
        assert not at.begun


async def test_a_key_that_crowds_out_the_others_is_named(autojump_clock, monkeypatch):
    monkeypatch.setattr(exclusive_channel, "_WAITING_MAX", 5)
    async with site() as at, at.worker():
        await at.jobs.publish_many([b"failing"] * 7, key="a")
        await at.jobs.publish(b"0", key="b")
        assert "wait for earlier ones of their keys" in await at.named()


@both_modes
async def test_a_broker_that_delivers_nothing_is_named(autojump_clock, monkeypatch, mode):
    async with site() as at, at.worker(mode):
        for kind in (channel.Channel, exclusive_channel.ExclusiveChannel):
            monkeypatch.setattr(kind, "pump", lambda *_: [])
        await at.jobs.publish(b"0")
        assert "the broker does not deliver" in await at.named()


async def test_a_worker_that_does_not_take_its_partition_is_named(autojump_clock, monkeypatch):
    monkeypatch.setattr(MemberCore, "_assign", lambda *_: None)
    async with site() as at, at.worker():
        await at.jobs.publish(b"0")
        assert "no worker takes partition" in await at.named()


@spread_or_not
async def test_a_barrier_or_a_handover_that_waits_for_a_long_job_is_no_stall(autojump_clock, is_distributed):
    async with site(is_distributed, partitions=2) as at, at.worker():
        await publish_keys(at.jobs, b"800", 8)
        await trio.sleep(5)
        async with at.worker():
            await publish_keys(at.jobs, b"0", 40)
            await trio.sleep(NAMED_S)
            assert not await at.findings()
            await at.queues.expand("jobs", 4)
            await publish_keys(at.jobs, b"0", 40)
            await trio.sleep(NAMED_S)
            assert not await at.findings()
            assert len(at.begun) < 88


@both_modes
@pytest.mark.parametrize("wait", ["long job", "retry", "delay", "pause", "limit"])
async def test_a_wait_by_design_is_no_stall(autojump_clock, mode, wait):
    async with site() as at, at.worker(mode, concurrency=1):
        if wait == "pause":
            await at.queues.pause("jobs", "billing")
        elif wait == "limit":
            await at.queues.set_channel_limits("jobs", "billing", ChannelLimits(deliver_per_s=0.002))
        body = {"long job": b"800", "retry": b"failing"}.get(wait, b"0")
        await at.jobs.publish_many([body] * 3, key="a", delay_s=600 if wait == "delay" else 0)
        await trio.sleep(NAMED_S)
        assert ((await at.jobs.info()).messages > 0, await at.findings()) == (True, [])


async def causes(side):
    await trio.sleep(NAMED_S)
    return [each.cause for each in side.engine.stalls.clock.stalls()]


async def test_workers_that_read_nothing_are_a_stall(autojump_clock):
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs", {"msg_timeout_s": 5.0})
        async with await broker.queues.open_consumer("jobs", "c", SubscribeOptions(max_in_flight=2)):
            await broker.queues.publish_many("jobs", [b"x"] * 3)
            assert await causes(broker) == ["silent_workers"]


async def test_a_long_lease_of_a_worker_that_is_away_is_a_stall(autojump_clock, machine_clock):
    options = SubscribeOptions(max_in_flight=1, exclusive=True)
    async with cluster(2) as nodes:
        broker, member = nodes.sides
        await broker.queues.create("jobs", {"lease_s": 600.0})
        await member.at(broker).open_consumer("jobs", "c", options)
        await trio.sleep(1)
        await nodes.kill(1)
        async with await broker.queues.open_consumer("jobs", "c", options):
            await broker.queues.publish("jobs", b"x")
            await trio.sleep(60)  # the job first times out on the dead link
            assert await causes(broker) == ["absent_holder"]


async def test_a_move_that_holds_a_shard_without_a_running_job_is_a_stall(autojump_clock, machine_clock):
    async with cluster(1) as nodes:
        (side,) = nodes.sides
        (shard,) = (await make(side.queues, nodes.sides, 1)).shards
        async with await side.queues.open_consumer("jobs", "c", SubscribeOptions(max_in_flight=1)):
            for stage in ("copying", "draining"):
                await side.queues.ask(StageShard(queue=shard.shard, number=1, stage=stage, secret="0" * 32))
            await side.queues.publish("jobs", b"x")
            assert await causes(side) == ["move"]


async def test_an_unread_channel_stays_named_beside_a_busy_one(autojump_clock):
    async with site() as at:
        await at.queues.create_channel("jobs", "unread")
        async with at.worker("normal"):
            for _ in range(4):
                await at.jobs.publish(b"0")
                await trio.sleep(1.5)
                assert len(await at.findings("no_consumer")) == 1


def test_any_progress_or_pause_starts_the_three_minutes_again():
    clock, sign = StallClock(), Stall("", "jobs", "c", "undelivered")
    for now, signs in ((0, [sign]), (100, []), (110, [sign]), (200, [sign]), (300, [sign._replace(progress=1)])):
        clock.observe("broker", signs, now)
        assert not clock.stalls()
    clock.observe("broker", signs, 300 + STALL_S)
    assert clock.stalls() == signs


def test_each_cause_has_its_own_text_and_remedy():
    findings = [stall_finding("", Stall("", "jobs", "c", cause, "1")) for cause in get_args(StallCause)]
    assert len({each.text for each in findings}) == len({each.todo for each in findings}) == len(findings)
