"""Reliable publishes that a client makes at once share their work, and each ends as it would alone."""

from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
import trio

from dep2p import Limits, Node, Realm
from dep2p.client import Client
from dep2p.control.link import ReceiptOp, ReliablePublishOp
from dep2p.errors import DeliveryUnknownError, StoreError
from dep2p.node.delivery.base.journal import Journal
from dep2p.storage.delivery_store import SqliteDeliveryStore
from dep2p.testing import MemoryNetwork, run_seeded
from tests.node.delivery.log.log_setup import numbers, read


@asynccontextmanager
async def client_and_subscriptions(folder, **limits):
    """Yield a client, and another member's subscriptions to ``a.>`` and ``b.>``."""
    network, realm = MemoryNetwork(latency_s=0.01), Realm.generate("team")
    here, there = network.host(), network.host()
    async with (
        Node.open(realm, host=there, identity=there.identity, outbox="memory") as node,
        Client.embedded(realm, host=here, identity=here.identity, data_dir=folder, limits=Limits(**limits)) as client,
        node.subscribe("a.>") as first,
        node.subscribe("b.>") as second,
    ):
        await node.connect((await client.listen_addrs())[0])
        await trio.sleep(10)
        await client.publish_reliably("a.0", b"opens the link")
        await read(first, 1)
        with trio.fail_after(250):
            yield client, first, second


async def publish_at_once(client, topics):
    """Publish numbered messages in order, and return the error of each."""
    return await client._transport.perform_all(list(map(ReliablePublishOp, topics, numbers(len(topics)), strict=False)))


def test_messages_for_one_subscription_share_an_entry_and_keep_their_order(tmp_path):
    async def main():
        async with client_and_subscriptions(tmp_path) as (client, first, _):
            with patch.object(Journal, "add", autospec=True, side_effect=Journal.add) as add:
                assert not any(await publish_at_once(client, [f"a.{each % 7}" for each in range(100)]))
            assert add.call_count <= 2  # the client may write its first call alone
            assert await read(first) == numbers(100)

    run_seeded(main, seed=1)


@pytest.mark.long_except("pattern")
@pytest.mark.parametrize("topic", ["nobody", "a.*", "", "a." + "x" * 5_000], ids=["unread", "pattern", "empty", "long"])
def test_a_refused_message_fails_alone_and_no_later_batch_passes_its_neighbours(tmp_path, topic):
    async def main():
        async with client_and_subscriptions(tmp_path) as (client, first, _):
            errors = await publish_at_once(client, ["a.1"] * 5 + [topic] + ["a.2"] * 494)
            assert [index for index, each in enumerate(errors) if each] == [5]
            assert await read(first) == numbers(5) + numbers(500)[6:]

    run_seeded(main, seed=1)


def test_a_full_lane_keeps_its_bound_and_holds_up_no_other_message_of_the_batch(tmp_path):
    async def main():
        async with (
            client_and_subscriptions(tmp_path, delivery_queue_items_max=8) as (client, first, second),
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(publish_at_once, client, ["a.1", "b.1"] * 20)
            assert await read(second, 2) == numbers(40)[1::2]
            assert await client.outbox.flush(timeout_s=0) == 8
            assert await read(first) == numbers(40)[::2]

    run_seeded(main, seed=1)


def test_a_failed_commit_fails_each_message_of_the_batch(tmp_path):
    async def main():
        async with client_and_subscriptions(tmp_path) as (client, first, _):
            with patch.object(SqliteDeliveryStore, "commit", side_effect=StoreError("the disk has failed")):
                errors = await publish_at_once(client, ["a.1"] * 10)
            assert [type(each) for each in errors] == [StoreError] * 10
            assert await read(first) == []

    run_seeded(main, seed=1)


def test_receipts_that_are_awaited_together_end_one_by_one(tmp_path):
    async def main():
        async with client_and_subscriptions(tmp_path) as (client, first, second), trio.open_nursery() as nursery:
            published = [await client.publish_reliably(topic, b"1") for topic in ["a.1", "b.1"] * 4]
            for each in published:
                nursery.start_soon(each.wait)
            await read(second, 2)
            assert [bool(each.acknowledged_by) for each in published] == [False, True] * 4

            ids, began_s = [each.receipts[0].id for each in published], trio.current_time()
            *known, unknown = await client._transport.perform_all([ReceiptOp(each, 3.0) for each in (*ids, "x:1")])
            assert not any(known) and isinstance(unknown, DeliveryUnknownError)
            assert trio.current_time() - began_s == pytest.approx(3.0, abs=0.1)
            await read(first, 2)
            assert all(each.acknowledged_by for each in published)

    run_seeded(main, seed=1)


def test_many_waits_for_receipts_leave_in_one_write_and_keep_their_own_timeouts(tmp_path):
    async def main():
        async with client_and_subscriptions(tmp_path) as (client, _, _):
            [receipt] = (await client.publish_reliably("a.1", b"1")).receipts
            transport, began_s = client._transport, trio.current_time()
            ops = [ReceiptOp(receipt.id, 1.0)] * 50 + [ReceiptOp(receipt.id, 9.0)] * 50
            with patch.object(transport._link, "_write", wraps=transport._link._write) as write:
                errors = await transport.perform_all(ops, timeout_s=3.0)
            assert [each is None for each in errors] == [True] * 50 + [False] * 50
            assert trio.current_time() - began_s == pytest.approx(3.0, abs=0.1)
            assert max(each.args[0].count(b"receipt") for each in write.call_args_list) >= 99

    run_seeded(main, seed=1)
