"""Subscribers that have long been away cost a publish next to nothing, and learn exactly what they have missed."""

import os
import sys
from functools import partial

import pytest
import trio
from msgspec import msgpack

from tests.node.realm.absent_crowds_setup import read
from tests.node.realm.crowd import DEVICE, Crowd, identities

ABSENT, ROUNDS, AT_ONCE = 40, 4, 64


async def publish_in_bulk(node):
    async def publish():
        await (await node.publish_reliably("orders", b"order")).wait()

    for _ in range(ROUNDS):
        async with trio.open_nursery() as nursery:
            for _ in range(AT_ONCE):
                nursery.start_soon(publish)


async def calls_of(work):
    calls = 0

    def count(frame, event, _argument):
        nonlocal calls
        calls += event == "call" and "dep2p" in frame.f_code.co_filename

    sys.setprofile(count)
    try:
        await work
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.parametrize("is_captured", [False, True], ids=["plain", "captured"])
async def test_forty_absent_readers_add_at_most_a_quarter_to_the_calls(tmp_path, autojump_clock, is_captured):
    crowd, absent = Crowd(tmp_path), identities(ABSENT)
    crowd.store("publisher", absent, DEVICE)

    async def read_or_capture(node, task_status):
        if is_captured:
            await node.queues.of().create("history", {"capture": "orders"})
        await read([], node, task_status)

    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await crowd.start(nursery, "steady", publisher, read_or_capture, leaf=True)
        await trio.sleep(30)
        await publish_in_bulk(publisher)
        alone = await calls_of(publish_in_bulk(publisher))
        crowd.declare(publisher, absent, "orders")
        await trio.sleep(5)
        assert await calls_of(publish_in_bulk(publisher)) <= 1.25 * alone
        nursery.cancel_scope.cancel()


async def test_the_count_of_an_absent_reader_is_committed_with_its_messages(tmp_path, autojump_clock):
    crowd, got = Crowd(tmp_path, pubsub_absent_subscriber_s=60, delivery_age_max_s=60), []
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await crowd.start(nursery, "steady", publisher, partial(read, []), leaf=True)
        switch_off = await crowd.start(nursery, "away", publisher, partial(read, got), leaf=True)
        await trio.sleep(10)
        await switch_off()
        await trio.sleep(120)
        await publish_in_bulk(publisher)
        stored = publisher.delivery().context.journal.store.load(crowd.realm.realm_id)
        assert msgpack.decode(stored.notes["gaps " + crowd.peer("away")]) == {"orders": ROUNDS * AT_ONCE}
        await crowd.start(nursery, "away", publisher, partial(read, got), leaf=True)
        await trio.sleep(120)
        assert sum(got) == ROUNDS * AT_ONCE
        nursery.cancel_scope.cancel()


async def test_forty_dead_readers_keep_the_outbox_within_its_limit_for_forty_days(tmp_path, autojump_clock):
    limit_bytes, got, sizes = 4_000_000, [], []
    crowd, absent = Crowd(tmp_path, delivery_disk_bytes_max=limit_bytes), identities(ABSENT)
    crowd.store("publisher", absent, DEVICE)
    async with crowd.open("publisher") as publisher, trio.open_nursery() as nursery:
        await nursery.start(read, got, publisher)
        crowd.declare(publisher, absent, "orders")
        for _day in range(40):
            with trio.fail_after(10):
                for _ in range(10):
                    await (await publisher.publish_reliably("orders", os.urandom(20_000))).wait()
            await trio.sleep(31)
            sizes.append(sum(each.stat().st_size for each in tmp_path.rglob("delivery.sqlite")))
            autojump_clock.jump(86_400)
            await trio.sleep(1)
        assert len(got) == 400 and not publisher.delivery().lost()
        assert 0 < max(sizes) <= limit_bytes
        nursery.cancel_scope.cancel()
