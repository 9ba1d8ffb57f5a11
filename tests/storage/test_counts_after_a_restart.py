"""Ids skip ahead at each start of a broker, so no limit may take the distance between two ids for a count."""

import pytest
import trio

from dep2p.errors import QueueFullError
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues import channel as channel_core
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from tests.node.queues.nodes import running_engine
from tests.storage.conftest import DURABLE

in_durable = pytest.mark.parametrize("stores", DURABLE, indirect=True)


async def publish(engine, numbers):
    await engine.publish("", "jobs", [NewMessage(b"%d" % number) for number in numbers], timeout_s=0)


async def settle(engine, numbers, how, channel="c"):
    async with await engine.subscribe("", "jobs", channel, SubscribeOptions(max_in_flight=1_000)) as consumer:
        await publish(engine, numbers)
        left = len(numbers)
        while left:
            got = await consumer.receive()
            consumer.apply([DeliveryResult(how, each.partition, each.seq) for each in got])
            left -= len(got)
        await engine.flush()
        return await engine.dead_letters.page("", "jobs", channel, items_max=1_000)


def bodies(letters):
    return [int(each.message.body) for each in letters]


def dropped(engine):
    return engine.registry.find("", "jobs").counts["dead_dropped_overflow"]


@in_durable
async def test_a_channel_keeps_its_newest_dead_letters_over_restarts_and_deletions(stores):
    async with running_engine(stores.one()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(dead_items_max=8))
        letters = await settle(engine, range(5), Settle.REJECT)
        await engine.dead_letters.delete("", "jobs", "c", [letters[2].id])
    async with running_engine(stores.one()) as engine:
        assert bodies(await settle(engine, range(5, 10), Settle.REJECT)) == [1, 3, 4, 5, 6, 7, 8, 9]
        assert dropped(engine) == 1
    async with running_engine(stores.one()) as engine:
        assert bodies(await settle(engine, range(10, 310), Settle.REJECT)) == list(range(302, 310))
        assert dropped(engine) == 300
        assert (await engine.inspector.summary("", "jobs")).dead == 8


@in_durable
async def test_a_queue_takes_exactly_items_max_messages_over_a_restart(stores):
    async with running_engine(stores.one()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(items_max=8))
        await publish(engine, range(5))
    async with running_engine(stores.one()) as engine:
        await publish(engine, range(3))
    async with running_engine(stores.one()) as engine:
        assert (await engine.inspector.summary("", "jobs")).messages == 8
        with pytest.raises(QueueFullError):
            await publish(engine, range(1))


@in_durable
async def test_a_queue_retains_exactly_retention_items_over_a_restart(stores):
    async with running_engine(stores.one()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(retention_items=8))
        await settle(engine, range(5), Settle.FINISH)
    async with running_engine(stores.one()) as engine:
        await settle(engine, range(5), Settle.FINISH)
        while (kept := (await engine.inspector.summary("", "jobs")).kept) > 8:  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.01)
        assert kept == 8


@pytest.mark.parametrize("stores", ["memory"], indirect=True)
async def test_an_ephemeral_channel_counts_its_dead_letters(stores):
    async with running_engine(stores.one()) as engine:
        await engine.create_queue("", "jobs", QueueOptions(dead_items_max=3))
        assert bodies(await settle(engine, range(5), Settle.REJECT, "c#ephemeral")) == [2, 3, 4]
        assert dropped(engine) == 2


@pytest.mark.parametrize("stores", ["sqlite"], indirect=True)
async def test_an_ephemeral_channel_drops_only_its_excess_across_skipped_ids(stores, monkeypatch):
    monkeypatch.setattr(channel_core, "EPHEMERAL_BACKLOG_MAX", 8)
    async with running_engine(stores.one()) as engine:
        await engine.create_queue("", "jobs")
        await publish(engine, range(2))
    async with (
        running_engine(stores.one()) as engine,
        await engine.subscribe("", "jobs", "c#ephemeral", SubscribeOptions(max_in_flight=0, from_start=True)),
    ):
        await publish(engine, range(12))
        await engine.flush()
        channel = engine.registry.find("", "jobs").channel("c#ephemeral")
        assert (channel.depth, channel.counts["dropped_overflow"]) == (8, 6)
