"""A subscriber that returns after a long absence gets each spare copy once, or a gap for it."""

import os
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from msgspec import msgpack, structs

from dep2p.protocols.delivery.readers.rows import ReaderRow, ReaderTable
from dep2p.protocols.delivery.readers.wire import TableNews
from dep2p.types import peer_id_bytes
from tests.node.realm.absent_crowds_setup import read
from tests.node.realm.crowd import Crowd, known_readers


@asynccontextmanager
async def reading(crowd, publisher, got):
    """Run the subscriber for a while, and switch it off after the block."""
    async with trio.open_nursery() as nursery:
        switch_off = await crowd.start(nursery, "away", publisher, partial(read, got), leaf=True)
        await trio.sleep(10)
        yield
        await switch_off()


@asynccontextmanager
async def after_an_absence(crowd, bodies):
    """Yield a publisher that has published ``bodies`` long after its subscriber was switched off."""
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await nursery.start(read, [], publisher)  # a publish needs one reader that is present
        async with reading(crowd, publisher, []):
            pass
        await trio.sleep(120)
        for each in bodies:
            await (await publisher.publish_reliably("orders", each)).wait()
        yield publisher
        nursery.cancel_scope.cancel()


def absent_of(publisher):
    return publisher.delivery().topics.readers.absent


async def test_the_copies_outlast_a_restart_and_go_once_they_are_delivered(tmp_path, autojump_clock):
    crowd, bodies, got = Crowd(tmp_path, pubsub_absent_subscriber_s=60), [b"1", b"2", b"3"], []
    async with after_an_absence(crowd, bodies) as publisher:
        assert absent_of(publisher).lane.backlog == len(bodies)
    publisher.host.kill()
    async with crowd.open("publisher") as publisher:
        await trio.sleep(5)
        async with reading(crowd, publisher, got):
            assert got == bodies and not absent_of(publisher).lane.backlog
            assert not [key for key in publisher.delivery().context.notes if "absent" in key]


async def test_the_oldest_copies_give_way_and_become_a_gap(tmp_path, autojump_clock):
    crowd = Crowd(tmp_path, pubsub_absent_subscriber_s=60, delivery_disk_bytes_max=4_000_000)
    bodies, got = [os.urandom(100_000) for _ in range(12)], []
    async with after_an_absence(crowd, bodies) as publisher:
        await trio.sleep(31)
        async with reading(crowd, publisher, got):
            await trio.sleep(60)
    arrived = [bodies.index(each) for each in got if isinstance(each, bytes)]
    missed = sum(each for each in got if isinstance(each, int))
    assert 0 < missed < len(bodies) and arrived == list(range(missed, len(bodies)))


@pytest.mark.parametrize("news", ["another topic", "gone"])
async def test_an_absence_ends_with_the_subscription(tmp_path, autojump_clock, news):
    crowd = Crowd(tmp_path, pubsub_absent_subscriber_s=60)
    async with after_an_absence(crowd, [b"1"]) as publisher:
        absent, old = absent_of(publisher), known_readers(publisher).directory.get(away := crowd.peer("away"))
        await trio.sleep(1)
        absent.on_listing(away, old, old)
        assert list(absent.firsts) == [away]
        if news == "gone":
            absent.on_listing(away, old, structs.replace(old, is_gone=True))
        else:
            table = ReaderTable(old.table.version + 1, (ReaderRow("prices"),))
            signature = crowd.identity("away").sign(table.signed_text(crowd.realm.realm_id))
            signed = ReaderTable(table.version, table.rows, signature)
            known_readers(publisher).take_table(away, TableNews(peer_id_bytes(away), signed, 7_200))
        await trio.sleep(1)
        assert not absent.firsts and not absent.lane.backlog


async def test_a_copy_of_its_own_does_not_overtake_the_spare_copies(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path, pubsub_absent_subscriber_s=60), []
    async with after_an_absence(crowd, [b"spare"]) as publisher:
        await publisher.publish_reliably("orders", b"awaited", ttl_s=3_600)
        async with reading(crowd, publisher, got):
            assert got == [b"spare", b"awaited"]


async def test_a_burst_pushes_out_the_oldest_copies_and_not_its_own_last_ones(tmp_path, autojump_clock):
    crowd = Crowd(tmp_path, pubsub_absent_subscriber_s=60, delivery_disk_bytes_max=4_000_000)
    bodies, got = [os.urandom(100_000) for _ in range(20)], []
    async with after_an_absence(crowd, bodies) as publisher, reading(crowd, publisher, got):
        await trio.sleep(60)
    arrived = [bodies.index(each) for each in got if isinstance(each, bytes)]
    missed = sum(each for each in got if isinstance(each, int))
    assert 0 < missed < len(bodies) and arrived == list(range(missed, len(bodies)))


async def test_what_was_counted_for_a_member_that_is_back_already_becomes_its_gap(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path, pubsub_absent_subscriber_s=60), []
    async with crowd.open("publisher") as publisher, reading(crowd, publisher, got):
        absent_of(publisher).count([crowd.peer("away")], ["orders"], 0, 0.0)
        await trio.sleep(10)
        assert got == [1]


async def test_the_count_that_release_0_15_has_stored_adds_to_the_tallies(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path, pubsub_absent_subscriber_s=60), []
    async with after_an_absence(crowd, [b"old"]) as publisher:
        await trio.sleep(31)
        context = publisher.delivery().context
        for key in [each for each in context.notes if each.startswith(("absent tally ", "absent marks "))]:
            context.note(key, None)
        context.note(f"gaps absent {crowd.peer('away')}", msgpack.encode({"orders": 3}))  # two have given way
    publisher.host.kill()
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await nursery.start(read, [], publisher)
        await trio.sleep(60)
        await publisher.publish_reliably("orders", b"new")
        async with reading(crowd, publisher, got):
            await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert [each for each in got if each != 2] == [b"old", b"new"] and len(got) == 3
