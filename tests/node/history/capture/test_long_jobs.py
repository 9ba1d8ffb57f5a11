"""Copying and indexing a long history keep every check, and let live traffic go first."""

from random import Random

import pytest
import trio

from dep2p.node.history.capture.envelope import attributes_of
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.history.capture.live_first import LiveFirst
from dep2p.node.history.capture.repairing.repair import Repair
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.reconcile import summary
from dep2p.protocols.queues.message import NewMessage
from tests.node.history.capture.capture_setup import numbered
from tests.node.history.capture.long_history_setup import hubs, read, send, signed
from tests.node.history.capture.reading_and_recording_setup import warnings
from tests.node.history.capture.repair_setup import add_copy, network, stored
from tests.node.history.capture.small_blocks import small_blocks

__all__ = ["hubs", "network"]


@pytest.mark.parametrize("pages", ["1", "id > (select min(id) from index_pages)"])
async def test_receipts_come_and_repeats_are_known_while_the_index_is_built(autojump_clock, hubs, monkeypatch, pages):
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, numbered(0, 40))
        messages = await signed(hub)
    hubs.sql(f"delete from index_pages where {pages}")
    may_build, add = trio.Event(), LogCopy._add

    async def add_later(copy, found):
        if copy.is_building:
            await may_build.wait()
        await add(copy, found)

    monkeypatch.setattr(LogCopy, "_add", add_later)
    async with hubs.run() as hub, trio.open_nursery() as nursery:
        store = hub.services().captures.store
        with trio.fail_after(30):
            await send(hub, [b"40"])
            nursery.start_soon(store, messages[:1])  # too old to be known yet
            assert await store([*messages[-2:], (await signed(hub))[-1]]) == {}
            await send(hub, [b"41"])
        assert (await hub.queues.of().info("readings")).unindexed == 42
        assert "building its index" in warnings(hub)
        may_build.set()
        await trio.sleep(3)
        assert (await stored(hub), warnings(hub)) == (numbered(0, 42), "")


async def test_a_new_copy_reads_through_goes_on_after_a_restart_and_refuses_a_forgery(
    autojump_clock, hubs, monkeypatch
):
    fetched, store = [], Repair._store

    async def store_slowly(repair, peer, other, rows, clock):
        await trio.sleep(2)
        fetched.extend(rows)
        await store(repair, peer, other, rows, clock)

    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", 4)
    monkeypatch.setattr(Repair, "_store", store_slowly)
    async with hubs.run("other") as other:
        await add_copy(other)
        await send(other, numbered(0, 60))
        forged = (await signed(other))[0]
        forged.seqno = (7).to_bytes(8)
        engine, realm_id = other.queue_store.engine, other.membership().realm_id
        await engine.publish(realm_id, "readings", [NewMessage(b"forged", attributes_of(forged))])
        async with hubs.run(beside=other) as hub:
            await add_copy(hub)
            await send(other, [b"60"])
            (copy,) = (await hub.queues.of().info("readings")).copies
            assert (0 < copy.behind < 60, copy.aligned_age_s) == (True, None)
        async with hubs.run(beside=other) as hub:
            await trio.sleep(45)
            assert sorted(await stored(hub), key=int) == numbered(0, 61)
            assert len(fetched) < 68
            await other.queues.of().delete("readings")
            await trio.sleep(3)
            assert await read(hub) == numbered(0, 61)


async def test_a_long_job_rests_only_beside_live_traffic(autojump_clock):
    pace, rests_s = LiveFirst(), []
    for _ in range(2):
        ended_s = trio.current_time()
        await pace.rest(ended_s - 0.1, 128)
        rests_s.append(trio.current_time() - ended_s)
        pace.note_live(1)
    assert rests_s == pytest.approx([0, 0.4])


@pytest.mark.parametrize(("readers", "live_per_s"), [(1, 4_000), (10, 1_000)])
async def test_readers_catch_up_with_steady_traffic(autojump_clock, readers, live_per_s):
    pace, behind = LiveFirst(), dict.fromkeys(range(readers), 10_000)

    async def replay(reader):
        while behind[reader] > 0:
            began_s = trio.current_time()
            await trio.sleep(0.1)
            behind[reader] -= 1_000
            await pace.rest(began_s, 1_000)
        del behind[reader]

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for reader in behind:
                nursery.start_soon(replay, reader)
            while behind:
                pace.note_live(live_per_s // 10)
                for reader in behind:
                    behind[reader] += live_per_s // 10
                await trio.sleep(0.1)


def test_keys_that_are_added_together_end_up_as_if_added_alone():
    rng, model = Random(1), {}
    with small_blocks():
        together, alone = KeySet(2), KeySet(2)
        for value in range(200):
            start = rng.randrange(2_000)
            keys = [each.to_bytes(2) for each in range(start, start + rng.randrange(1, 40), rng.randrange(1, 9))]
            together.add_all(keys, [value] * len(keys))
            model = dict.fromkeys(keys, value) | model
        for key in model:
            alone.add(key)
    assert list(together.items()) == sorted(model.items())
    assert all(together.get(key) == value for key, value in model.items())
    assert all(summary(together, key) == summary(alone, key) for key in list(model)[::20])
