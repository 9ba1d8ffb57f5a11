"""A crowd of subscribers that have just gone offline shares one copy and one receipt."""

from functools import partial

import pytest
import trio

from dep2p import DeliveryFailedError
from dep2p.protocols.delivery import crowds
from tests.node.realm.absent_crowds_setup import read
from tests.node.realm.crowd import DEVICE, Crowd, identities

NAMES = ("ann", "bob", "cat")


async def switched_off(crowd, nursery, publisher, names):
    for switch_off in [await crowd.start(nursery, each, publisher, partial(read, []), leaf=True) for each in names]:
        await trio.sleep(5)
        await switch_off()
    await trio.sleep(60)


@pytest.mark.parametrize("wait_for", ["all", "any"])
async def test_the_receipt_waits_for_those_that_have_just_left(tmp_path, autojump_clock, monkeypatch, wait_for):
    monkeypatch.setattr(crowds, "OWN_COPIES_MAX", 2)
    crowd, dead = Crowd(tmp_path), identities(1)
    crowd.store("publisher", dead, DEVICE)
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        crowd.declare(publisher, dead, "orders")
        await switched_off(crowd, nursery, publisher, NAMES)
        (receipt,) = (await publisher.publish_reliably("orders", b"1", wait_for=wait_for)).receipts
        await publisher.publish_reliably("orders", b"2")
        assert not publisher.delivery().outbox()
        for name in NAMES:
            assert receipt.has_ended == (wait_for == "any" and name != NAMES[0])
            await crowd.start(nursery, name, publisher, partial(read, got := []), leaf=True)
            await trio.sleep(20)
            assert got == [b"1", b"2"]
        await receipt.wait()
        nursery.cancel_scope.cancel()


async def test_the_receipt_fails_if_the_shared_copy_gives_way(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(crowds, "OWN_COPIES_MAX", 2)
    crowd = Crowd(tmp_path, delivery_disk_bytes_max=4_000_000)
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await switched_off(crowd, nursery, publisher, NAMES)
        first, *_ = [await publisher.publish_reliably("orders", bytes(100_000)) for _ in range(12)]
        with pytest.raises(DeliveryFailedError, match="had to make room"):
            await first.wait()


async def test_an_outbox_in_memory_keeps_a_copy_for_each_whose_loss_its_stop_reports(tmp_path, autojump_clock):
    crowd, absent = Crowd(tmp_path), identities(10)
    crowd.store("publisher", absent, DEVICE)
    async with crowd.open("publisher", outbox="memory") as publisher:
        crowd.declare(publisher, absent, "orders", 60)
        assert len((await publisher.publish_reliably("orders", b"order")).receipts) == 10


async def test_a_restart_of_the_only_hub_gives_no_member_a_copy_of_its_own(tmp_path, autojump_clock):
    crowd, absent = Crowd(tmp_path), identities(10)
    crowd.store("publisher", absent, DEVICE)
    async with crowd.open("publisher") as publisher:
        crowd.declare(publisher, absent, "orders", 60)
        await publisher.publish_reliably("orders", b"order")
    publisher.host.kill()
    await trio.sleep(100)
    async with crowd.open("publisher") as publisher:
        await trio.sleep(60)
        assert not publisher.delivery().outbox() and len(publisher.delivery().topics.readers.absent.firsts) == 10


@pytest.mark.parametrize("ttl_s", [None, 60])
async def test_a_kill_of_the_publisher_loses_no_count(tmp_path, autojump_clock, monkeypatch, ttl_s):
    monkeypatch.setattr(crowds, "OWN_COPIES_MAX", 2)
    crowd, got = Crowd(tmp_path), []
    async with trio.open_nursery() as nursery:

        async def publish(node, task_status):
            await switched_off(crowd, nursery, node, NAMES)
            for _ in range(5):
                await node.publish_reliably("orders", b"order", ttl_s=ttl_s)
            await node.delivery().context.journal.flush()
            monkeypatch.setattr(node.delivery().topics.readers.absent.shares, "save", lambda: None)
            task_status.started()

        await (await crowd.start(nursery, "publisher", None, publish))()
        async with crowd.open("publisher") as publisher:
            await trio.sleep(100)
            publisher.outbox.drop()
            await crowd.start(nursery, "ann", publisher, partial(read, got), leaf=True)
            await trio.sleep(60)
            nursery.cancel_scope.cancel()
    assert got == [5]


@pytest.mark.parametrize(("away_s", "ttl_s"), [(60, None), (7_200, None), (7_200, 60)])
async def test_a_publish_stores_the_same_for_a_hundred_as_for_ten(tmp_path, autojump_clock, monkeypatch, away_s, ttl_s):
    crowd, absent, written = Crowd(tmp_path), identities(100), []
    crowd.store("publisher", absent, DEVICE)
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await nursery.start(read, [], publisher)
        store = publisher.delivery().context.journal.store
        commit = store.commit

        def counted(batch):
            written[-1] += len(batch.added) + len(batch.notes)
            commit(batch)

        for some in absent[:10], absent[10:]:
            crowd.declare(publisher, some, "orders", away_s)
            await publisher.publish_reliably("orders", b"first", ttl_s=ttl_s)
            await trio.sleep(1)
            written.append(0)
            with monkeypatch.context() as patched:
                patched.setattr(store, "commit", counted)
                for _ in range(20):
                    await publisher.publish_reliably("orders", b"order", ttl_s=ttl_s)
        nursery.cancel_scope.cancel()
    assert 0 < written[1] <= written[0] + 2


async def test_a_flush_waits_for_those_that_have_just_left_also_after_a_restart(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(crowds, "OWN_COPIES_MAX", 2)
    crowd, dead, got = Crowd(tmp_path), identities(1), []
    crowd.store("publisher", dead, DEVICE)

    async def publish(node, task_status):
        crowd.declare(node, dead, "orders")
        await switched_off(crowd, nursery, node, NAMES)
        for body in (b"1", b"2"):
            await node.publish_reliably("orders", body)
        task_status.started()

    async def come_back(publisher):
        for name in NAMES:
            await trio.sleep(20)
            await crowd.start(nursery, name, publisher, partial(read, got), leaf=True)

    async with trio.open_nursery() as nursery:
        await (await crowd.start(nursery, "publisher", None, publish))()
        async with crowd.open("publisher") as publisher:
            assert await publisher.outbox.flush(timeout_s=60) == 2
            assert [(each.peer, each.backlog) for each in publisher.outbox.listing().items] == [("absent", 2)]
            nursery.start_soon(come_back, publisher)
            with trio.fail_after(300):
                assert await publisher.outbox.flush() == 0
            assert got == [b"1", b"2"] * 3 and not publisher.outbox.listing().items
            nursery.cancel_scope.cancel()
