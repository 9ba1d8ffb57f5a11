"""What has ended hides nothing that runs, and falsifies no receipt."""

import shutil
from functools import partial

import pytest
import trio

from dep2p.protocols.realm import record_store
from tests.node.realm.absent_crowds_setup import greet, is_settled, read
from tests.node.realm.crowd import DEVICE, ENDED_RUN, Crowd, identities, known_readers

QUOTA = 20
LONGER_THAN_HEARSAY_S = 1_300


@pytest.fixture(autouse=True)
def small_quota(monkeypatch):
    monkeypatch.setitem(record_store.RecordStore.__init__.__kwdefaults__, "unproved_per_introducer_max", QUOTA)


async def assert_waits_for_the_subscriber(crowd, nursery, hub, publisher, got):
    published = await publisher.publish_reliably("orders", b"order")
    assert not await is_settled(published), "the receipt is good while the subscriber is off"
    await crowd.start(nursery, "subscriber", hub, partial(read, got), leaf=True)
    await published.wait()
    assert got == [b"order"]


async def leave_a_subscriber_behind(crowd, nursery, hub, got):
    await nursery.start(read, [], hub)
    switch_off = await crowd.start(nursery, "subscriber", hub, partial(read, got), leaf=True)
    await trio.sleep(10)
    await switch_off()
    await trio.sleep(30)


@pytest.mark.parametrize("members_max", [10_000, 3 * QUOTA], ids=["quota", "full-table"])
@pytest.mark.parametrize("marks", [ENDED_RUN, DEVICE], ids=["runs", "devices"])
async def test_a_new_run_finds_a_new_worker(tmp_path, autojump_clock, marks, members_max):
    crowd = Crowd(tmp_path, members_per_realm_max=members_max)
    crowd.store("hub", identities(3 * QUOTA), marks)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        async with crowd.short_run(hub) as early:
            await trio.sleep(5)
            await crowd.start(nursery, "worker", hub, greet, leaf=True)
            assert await early.request_any("greet", "early", response_type=str) == "hello early"
        async with crowd.short_run(hub) as late:
            assert await late.request_any("greet", "late", response_type=str) == "hello late"
        nursery.cancel_scope.cancel()


async def test_a_leaf_finds_more_workers_than_the_quota(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setitem(record_store.RecordStore.__init__.__kwdefaults__, "unproved_per_introducer_max", 1)
    crowd = Crowd(tmp_path)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        for name in "abc":
            await crowd.start(nursery, name, hub, greet, leaf=True)
        await trio.sleep(5)
        async with crowd.short_run(hub, leaf=True) as leaf:
            await leaf.request_any("greet", "leaf")
            assert {each.peer for each in leaf.members() if each.services} == set(map(crowd.peer, "abc"))
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("members_max", [10_000, 3 * QUOTA], ids=["quota", "full-table"])
async def test_a_new_publisher_keeps_a_message_for_an_absent_subscriber(tmp_path, autojump_clock, members_max):
    crowd, got = Crowd(tmp_path, members_per_realm_max=members_max), []
    crowd.store("hub", identities(3 * QUOTA), DEVICE)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await leave_a_subscriber_behind(crowd, nursery, hub, got)
        async with crowd.open("publisher", hub) as publisher:
            await trio.sleep(LONGER_THAN_HEARSAY_S)
            await assert_waits_for_the_subscriber(crowd, nursery, hub, publisher, got)
        nursery.cancel_scope.cancel()


async def test_a_reader_that_a_full_address_book_has_dropped_is_still_awaited(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path), []
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await leave_a_subscriber_behind(crowd, nursery, hub, got)
        table = hub.membership()._table
        table._on_evicted(table._store.drop(crowd.peer("subscriber")), trio.current_time())
        table.book.drop(crowd.peer("subscriber"))
        async with crowd.open("publisher", hub) as publisher:
            await trio.sleep(LONGER_THAN_HEARSAY_S)
            await assert_waits_for_the_subscriber(crowd, nursery, hub, publisher, got)
        nursery.cancel_scope.cancel()


def lose_member_files(crowd, name):
    """Do what a crash does to a node that has not saved its members since it met them."""
    shutil.rmtree(crowd.records_path(name).parent)


async def test_a_publisher_that_restarts_just_after_it_has_first_seen_a_reader_waits_for_it(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path), []
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await leave_a_subscriber_behind(crowd, nursery, hub, got)
        nursery.cancel_scope.cancel()
    hub.host.kill()
    lose_member_files(crowd, "hub")
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await nursery.start(read, [], hub)
        await trio.sleep(LONGER_THAN_HEARSAY_S)
        await assert_waits_for_the_subscriber(crowd, nursery, hub, hub, got)
        nursery.cancel_scope.cancel()


async def test_such_a_publisher_does_not_wait_for_a_short_run(tmp_path, autojump_clock):
    crowd = Crowd(tmp_path)
    async with trio.open_nursery() as nursery:
        stop_hub = await crowd.start(nursery, "hub", None, partial(read, []))
        async with crowd.short_run(crowd.identity("hub")) as run, run.subscribe("orders"):
            await trio.sleep(5)
            await stop_hub()
    lose_member_files(crowd, "hub")
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await nursery.start(read, [], hub)
        assert await is_settled(await hub.publish_reliably("orders", b"order"))
        nursery.cancel_scope.cancel()


async def test_a_reader_that_is_not_listed_can_be_forgotten(tmp_path, autojump_clock):
    crowd, (unlisted,) = Crowd(tmp_path), identities(1)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await nursery.start(read, [], hub)
        crowd.declare(hub, [unlisted], "orders", away_s=0)
        assert not await is_settled(await hub.publish_reliably("orders", b"first"))
        hub.forget_member(unlisted.peer_id)
        assert await is_settled(await hub.publish_reliably("orders", b"second"))
        nursery.cancel_scope.cancel()


async def test_tables_of_absent_readers_are_bounded_and_leave_room_for_a_running_one(tmp_path, autojump_clock):
    crowd = Crowd(tmp_path, members_per_realm_max=5)
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        oldest = identities(1)
        crowd.declare(hub, oldest, "orders", away_s=86_400)
        crowd.declare(hub, identities(11), "orders")
        await trio.sleep(LONGER_THAN_HEARSAY_S)
        crowd.declare(hub, identities(1), "orders")
        assert len(known_readers(hub).directory.members) == 10
        assert hub.counters()["delivery_reader_tables_refused"] == 3
        await crowd.start(nursery, "subscriber", hub, partial(read, []), leaf=True)
        await trio.sleep(5)
        assert known_readers(hub).directory.get(crowd.peer("subscriber")).rows
        await trio.sleep(LONGER_THAN_HEARSAY_S)
        tables = known_readers(hub).directory.members
        assert len(tables) == 10 and oldest[0].peer_id not in tables
        assert hub.counters()["delivery_reader_tables_refused"] == 4
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_leaf", [False, True], ids=["full", "leaf"])
async def test_a_returning_publisher_learns_that_an_absent_reader_has_run_meanwhile(tmp_path, autojump_clock, is_leaf):
    crowd, got = Crowd(tmp_path, pubsub_absent_subscriber_s=300), []
    async with crowd.open("hub") as hub, trio.open_nursery() as nursery:
        await leave_a_subscriber_behind(crowd, nursery, hub, got)
        async with crowd.open("publisher", hub, leaf=is_leaf) as publisher:
            await publisher.publish_reliably("orders", b"expires", ttl_s=5)
            await trio.sleep(10)
        publisher.host.kill()
        await trio.sleep(600)
        await leave_a_subscriber_behind(crowd, nursery, hub, got)
        async with crowd.open("publisher", hub, leaf=is_leaf) as publisher:
            await trio.sleep(10)
            published = await publisher.publish_reliably("orders", b"order")
            assert not await is_settled(published), "the subscriber has been away for less than a minute"
            await crowd.start(nursery, "subscriber", hub, partial(read, got), leaf=True)
            await published.wait()
            assert got[-1] == b"order"
        nursery.cancel_scope.cancel()
