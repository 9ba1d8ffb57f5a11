"""A job that was still on its way to a stopping worker costs no attempt."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dep2p.node.queues.broker.connection import ServedQueueLink
from dep2p.protocols.queues.sent_deliveries import SentDeliveries
from dep2p.protocols.queues.wire import frames as wire
from dep2p.testing import MemoryNetwork, open_nodes
from dep2p.testing.memory_realm import MemoryRealm


@asynccontextmanager
async def _worker(queue, kind, begun):
    async def handle(job):
        begun.append(job.body)
        await trio.sleep(0.01)

    async def loop(jobs):
        with stopping:
            async for job in jobs:
                with trio.CancelScope(shield=True):
                    await handle(job)
                    await job.finish()

    if kind in ("normal", "fifo"):
        async with queue.consumer("senders", handle, mode=kind):
            yield
        return
    stopping = trio.CancelScope()
    options = {"max_in_flight": 4, "exclusive": kind == "exclusive loop"}
    async with queue.consume("senders", **options) as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(loop, jobs)
        yield
        stopping.cancel()


@asynccontextmanager
async def _members(opening):
    network = MemoryNetwork(latency_s=0.025)
    if opening == "node":
        async with open_nodes(2, network=network) as nodes:
            yield nodes
    else:
        realm = MemoryRealm()
        realm.network = network
        async with realm.client() as broker, realm.client() as worker:
            yield broker, worker


@pytest.mark.long_except(
    "node-normal-0-alone",
    "node-fifo-2-with a colleague",
    "node-loop-2-alone",
    "node-exclusive loop-0-with a colleague",
    "client-normal-2-with a colleague",
    "client-fifo-0-alone",
    "client-loop-0-with a colleague",
    "client-exclusive loop-2-alone",
)
@pytest.mark.parametrize("has_colleague", [False, True], ids=["alone", "with a colleague"])
@pytest.mark.parametrize("shards", [0, 2])
@pytest.mark.parametrize("kind", ["normal", "fifo", "loop", "exclusive loop"])
@pytest.mark.parametrize("opening", ["node", "client"])
async def test_clean_stops_make_no_dead_letter_of_jobs_with_one_attempt(
    autojump_clock, opening, kind, shards, has_colleague
):
    published, begun, rng = [], [], Random(1)

    async def publish():
        while True:
            await trio.sleep(rng.expovariate(20))
            published.append(body := b"%d" % len(published))
            with trio.CancelScope(shield=True):
                await mails.publish(body, key=body.decode())

    async def colleague():
        async with _worker(remote, kind, begun):
            await done.wait()

    async with _members(opening) as (broker, worker), trio.open_nursery() as team:
        options, done = {"max_attempts": 1, "partitions": 2}, trio.Event()
        mails = await broker.queues.of().create("mails", options, nodes=["home"] * shards)
        remote = (await worker.queues.find("mails")).queue("mails")
        if has_colleague:
            team.start_soon(colleague)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            for _ in range(8):
                async with _worker(remote, kind, begun):
                    await trio.sleep(rng.uniform(0.7, 1.2))
                await trio.sleep(0.3)
            nursery.cancel_scope.cancel()
        async with _worker(remote, kind, begun):
            await trio.sleep(10)
        done.set()
        assert ((await mails.info()).dead, sorted(begun)) == (0, sorted(published))


async def test_a_handover_costs_no_attempt_of_jobs_that_wait_for_a_full_link(autojump_clock, monkeypatch):
    send, begun = ServedQueueLink._send, []

    async def send_late(link, frame):  # a lease does not wait, and overtakes these
        await trio.sleep(1)
        await send(link, frame)

    monkeypatch.setattr(ServedQueueLink, "_send", send_late)
    async with _members("node") as (broker, worker):
        mails = await broker.queues.of().create("mails", {"max_attempts": 1, "partitions": 2})
        remote = (await worker.queues.find("mails")).queue("mails")
        async with _worker(remote, "exclusive loop", begun):
            await trio.sleep(1)
            for number in range(8):
                await mails.publish(b"%d" % number, key=str(number))
            async with _worker(remote, "exclusive loop", begun):
                await trio.sleep(30)
        assert ((await mails.info()).dead, len(begun)) == (0, 8)


async def test_a_worker_stops_in_time_although_its_broker_is_silent(autojump_clock):
    network, begun = MemoryNetwork(latency_s=0.025), []
    async with open_nodes(2, network=network) as (broker, worker):
        await (await broker.queues.of().create("jobs")).publish(b"job")
        async with _worker((await worker.queues.find("jobs")).queue("jobs"), "normal", begun):
            await trio.sleep(2)
            network.partition(broker.peer_id, worker.peer_id)
            began_s = trio.current_time()
        assert begun == [b"job"] and trio.current_time() - began_s < 15


def test_only_a_consumer_of_level_16_gets_the_marker_without_which_it_sends_no_count_and_no_value():
    assert [wire.encode_subscribed(7, level)[12:] for level in (16, 17)] == [b"\x01", b""]


def test_the_broker_remembers_only_as_many_deliveries_as_can_be_on_their_way():
    sent = SentDeliveries()
    for seq in range(0, 1_000, 2):
        sent.add([(1, seq), (1, seq + 1)], held=3)
    assert sent.after(997) == [(1, 997), (1, 998), (1, 999)]
    assert (sent.after(1_000), sent.after(2**60), len(sent.after(0))) == ([], [], 4)
