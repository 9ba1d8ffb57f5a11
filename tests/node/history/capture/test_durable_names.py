"""Durable names are listed, reset and deleted."""

import pytest
import trio

from dep2p import HistoryGap, QueueMessageNotFoundError, SubscriptionTakenError
from dep2p.node.history.capture.positions import durable_names, saved_positions
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of, fleet, numbered, reliably, take
from tests.node.history.capture.repair_setup import cut_off
from tests.node.realm.rights.certificates import certify


async def read(node, topic="sensors.>", count=None, durable="app", **options):
    async with node.subscribe(topic, durable=durable, **options) as messages:
        return await (all_of(messages, 3) if count is None else take(messages, count))


async def test_every_copy_lists_owner_and_lag(autojump_clock, monkeypatch):
    monkeypatch.setattr(durable_names, "_PAGE_NAMES", 1)
    async with fleet(capturing=2) as nodes:
        first, second, reader = nodes
        certify(reader, "subscribe,queue-consume", at=nodes)
        await reliably(first, numbered(0, 5))
        await reliably(first, numbered(5, 8), "sensors.b")
        await trio.sleep(1)
        await read(first, count=2)
        await read(reader, "sensors.b", 1)
        for each in (first, second):
            found = await each.queues.at(each.peer_id).durables("readings")
            assert [(one.member, one.is_shared, one.lag) for one in found] == [
                (first.peer_id, True, 6),
                (reader.peer_id, False, 2),
            ]
        queues = first.queues.at(second.peer_id)
        with pytest.raises(QueueMessageNotFoundError, match="give an id"):
            await queues.delete_durable("readings", "app")
        await queues.delete_durable("readings", found[0].id)
        monkeypatch.setattr(durable_names, "_COUNTED_MAX", 1)
        assert [(one.lag, one.is_lag_partial) for one in await queues.durables("readings")] == [(1, True)]


async def test_a_change_at_one_copy_outranks_the_others_and_a_running_subscription(autojump_clock):
    async with fleet(capturing=2) as (first, _, device):
        queues = device.queues.at(first.peer_id)
        await reliably(device, numbered(0, 3))
        async with device.subscribe("sensors.>", durable="app") as messages:
            await all_of(messages, 3)
            await queues.reset_durable("readings", "app")
            await reliably(device, [b"3"])
            with pytest.raises(SubscriptionTakenError):
                await all_of(messages)
        assert await read(device, count=1) == [b"0"]
        await queues.reset_durable("readings", "app", "end")
        assert await read(device) == []
        await queues.delete_durable("readings", "app")
        with pytest.raises(QueueMessageNotFoundError, match="durable ls"):
            await queues.reset_durable("readings", "app")
        assert await read(device, last=True) == [b"3"]


async def test_a_deleted_name_makes_room_for_another(autojump_clock, monkeypatch):
    monkeypatch.setattr(saved_positions, "NAMES_MAX", 1)
    async with fleet(1) as (node,):
        await read(node)
        await node.queues.of().delete_durable("readings", "app")
        await read(node, durable="other")
        assert [each.name for each in await node.queues.of().durables("readings")] == ["other"]


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("start", [{"last": True}, {"since_s": 1}, {}], ids=str)
async def test_a_name_that_starts_over_on_a_stale_copy_misses_nothing_silently(autojump_clock, start, is_known):
    network = MemoryNetwork()
    async with fleet(capturing=2, network=network) as (first, second, shop):
        if not is_known:
            await cut_off(network, second, [first, shop])
        await read(shop, **start)
        network.heal()
        await cut_off(network, first, [second, shop])
        for each in await reliably(shop, numbered(0, 5), wait_for=1):
            await each.wait()
        items = await read(shop, **start)
        if is_known or not start:
            assert items == numbered(0, 5)
        else:
            assert isinstance(items[0], HistoryGap) and "durable reset" in items[0].reason


async def test_a_message_is_set_aside_on_a_node_too(autojump_clock):
    async with fleet(1) as (node,):

        @node.on_message("sensors.>", durable="app")
        async def handle(message):
            raise ConnectionError

        await reliably(node, numbered(0, 2))
        await trio.sleep(90)
        assert [each.set_aside for each in await node.queues.of().durables("readings")] == [2]
        assert not node.losses.unacknowledged
