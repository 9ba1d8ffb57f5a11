"""With default options, a queue keeps a key's order, its waiting jobs, and whatever it has acknowledged."""

import pytest
import trio

from dep2p import Dep2pError, Node, QueueOptions, QueueSettings, Realm
from dep2p.errors import StoreError
from dep2p.testing import MemoryNetwork, open_nodes
from dep2p.testing.memory_realm import MemoryRealm
from tests.node.queues.distributed.distributed_setup import cluster, key_at

STEPS = [b"created", b"paid", b"sent"]


@pytest.mark.parametrize("shards", [0, 2])
@pytest.mark.parametrize(
    ("options", "order"),
    [
        (None, STEPS),
        (QueueOptions(), STEPS),
        ({"order": "best_effort"}, [b"paid", b"sent", b"created"]),
        (QueueOptions(order="best_effort"), [b"paid", b"sent", b"created"]),
    ],
    ids=["default", "default object", "chosen", "chosen object"],
)
async def test_an_exclusive_loop_holds_a_failed_key_unless_best_effort_was_chosen(
    autojump_clock, options, order, shards
):
    async with open_nodes(2) as (broker, worker):
        orders, done = await broker.queues.of().create("orders", options, nodes=[worker.peer_id] * shards), []
        for step in STEPS:
            await orders.publish(step, key="customer 7")
        async with worker.queues.at(broker.peer_id).consume("orders", "billing", exclusive=True, count=4) as jobs:
            async for job in jobs:
                if (job.body, job.attempts) == (b"created", 1):
                    await job.requeue()
                else:
                    done.append(job.body)
                    await job.finish()
    assert done == order


async def test_a_default_queue_takes_a_job_with_a_key_and_a_priority(autojump_clock):
    async with open_nodes(1) as (node,):
        jobs = await node.queues.create("jobs")
        await jobs.publish(b"usual", key="order-1")
        await jobs.publish(b"urgent", key="order-2", priority=9)
        async with jobs.consume("workers") as messages:
            assert (await anext(messages)).body == b"urgent"


async def _fruit(broker, shards=0, colours=("red", "blue"), **options):
    fruit = await broker.queues.of().create("fruit", options | {"partitions": 2}, nodes=["home"] * shards)
    for number in range(20):
        await fruit.publish(b"%d" % number, key=str(number), tags=[colours[number % len(colours)]])
    return fruit


async def _ignore(_job):
    pass


@pytest.mark.parametrize("shards", [0, 2])
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("way", ["consume", "consumer", "create_channel"])
async def test_a_first_channel_whose_filter_would_delete_jobs_is_refused(autojump_clock, way, is_remote, shards):
    async with open_nodes(2) as (broker, worker):
        fruit = await _fruit(broker, shards)
        call = getattr((worker if is_remote else broker).queues.at(broker.peer_id), way)
        with pytest.raises((ValueError, Dep2pError), match=r"would delete waiting.*--drop-unmatched"):
            opened = call("fruit", "reds", *[_ignore] * (way == "consumer"), filter="tag = red")
            if way == "create_channel":
                await opened
            async with opened:
                await trio.sleep(60)
        await trio.sleep(5)
        info = await fruit.info()
        assert (info.messages, info.channels) == (20, ())


@pytest.mark.parametrize("shards", [0, 2])
@pytest.mark.parametrize("channel", ["reds", "reds#ephemeral"])
async def test_a_client_is_told_why_its_first_filter_is_refused(autojump_clock, channel, shards):
    async with MemoryRealm().client() as client:
        fruit = await _fruit(client, shards)
        with pytest.raises(Dep2pError, match="would delete waiting"):
            async with fruit.consumer(channel, _ignore, filter="tag = red"):
                await trio.sleep(60)
        assert (await fruit.info()).messages == 20


@pytest.mark.parametrize("shards", [0, 2])
async def test_both_remedies_of_that_refusal_work(autojump_clock, shards):
    async with open_nodes(2) as (broker, worker):
        queues = worker.queues.at(broker.peer_id)
        await _fruit(broker, shards)
        await queues.create_channel("fruit", "all")
        for colour in ("red", "blue"):
            await queues.create_channel("fruit", colour, filter=f"tag = {colour}", start="start")
        await broker.queues.of().delete_channel("fruit", "all")
        assert [each.ready for each in (await queues.info("fruit")).channels] == [10, 10]
        await broker.queues.of().delete("fruit")
        await _fruit(broker, shards)
        await queues.create_channel("fruit", "red", filter="tag = red", drop_unmatched=True)
        assert [each.ready for each in (await queues.info("fruit")).channels] == [10]


async def test_a_first_filter_that_matches_all_jobs_is_refused_only_if_they_are_too_many(autojump_clock, monkeypatch):
    async with open_nodes(1) as (broker,):
        await _fruit(broker, colours=("red",))
        with monkeypatch.context() as patch, pytest.raises(ValueError, match="only the first 1 were checked"):
            patch.setattr("dep2p.node.queues.broker.first_filter._CHECKED_MAX", 1)
            await broker.queues.of().create_channel("fruit", "red", filter="tag = red")
        await broker.queues.of().create_channel("fruit", "red", filter="tag = red")


async def test_a_first_filter_is_checked_against_jobs_that_are_only_on_disk(autojump_clock, tmp_path):
    def opened():
        host = MemoryNetwork().host(identity)
        return Node.open(realm, host=host, identity=identity, data_dir=tmp_path)

    realm, identity = Realm.generate("team"), MemoryNetwork().host().identity
    async with opened() as node:
        fruit = await node.queues.create("fruit")
        await fruit.publish_many([b"red"] * 600 + [b"blue"])
    async with opened() as node:
        with pytest.raises(ValueError, match="would delete"):
            await node.queues.create_channel("fruit", "red", filter="body = red")


@pytest.mark.real
async def test_a_node_without_a_disk_has_lasting_queues_only_if_memory_was_chosen():
    realm = Realm.generate("shop")
    async with Node.open(realm) as node:
        for queues, options in ((node.queues, {}), (node.queues.of(), {}), (node.queues.of(), {"capture": "a.>"})):
            with pytest.raises(StoreError, match=r'no disk.*data_dir.*store="memory"'):
                await queues.create("jobs", options)
        await node.queues.create("jobs#ephemeral")
    async with Node.open(realm, queues=QueueSettings(store="memory")) as node:
        await (await node.queues.create("jobs")).publish(b"tea")
        assert (await node.queues.info("jobs")).messages == 1


@pytest.mark.parametrize(
    ("options", "is_fifo", "waits"), [({}, True, True), ({}, False, False), ({"order": "best_effort"}, True, False)]
)
async def test_a_key_of_a_fifo_channel_waits_for_its_shard_unless_best_effort_was_chosen(
    autojump_clock, options, is_fifo, waits
):
    async with cluster(3) as nodes:
        controller, away, publisher = nodes.sides
        await controller.queues.create("jobs", {"partitions": 2}, nodes=[controller.peer, away.peer])
        await controller.queues.create("jobs", {"partitions": 2} | options, nodes=[controller.peer, away.peer])
        queues = publisher.at(controller)
        (key,) = key_at(await queues.route("jobs"), away.peer)
        await queues.publish("jobs", b"created", key=key)
        await queues.create_channel("jobs", "billing", exclusive=is_fifo)
        await nodes.kill(1)
        await trio.sleep(30)
        with trio.move_on_after(8) as waiting:
            await queues.publish("jobs", b"paid", key=key)
        assert waiting.cancelled_caught == waits


@pytest.mark.parametrize("shards", [0, 2])
async def test_a_repeated_create_chooses_best_effort(autojump_clock, shards):
    async with open_nodes(2) as (broker, worker):
        await broker.queues.of().create("orders", {"partitions": 2}, nodes=[worker.peer_id] * shards)
        orders = await broker.queues.of().create("orders", {"partitions": 2, "order": "best_effort"})
        await orders.publish_many(STEPS, key="customer 7")
        async with orders.consume("billing", exclusive=True) as jobs:
            await (await anext(jobs)).requeue(60)
            assert (await anext(jobs)).body == b"paid"
