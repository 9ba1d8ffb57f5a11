"""A capture in blocks: it starts without reading its history, stays a queue, heals, and leaves its disk some room."""

from types import SimpleNamespace

import pytest
import trio

from bench.hub.past import FleetPast, write_past
from dep2p import Identity
from dep2p.errors import StoreUnknownError
from dep2p.node.history.capture.recording import history
from dep2p.protocols.queues.options import QueueOptions
from dep2p.storage.sqlite.backup import check_backup
from dep2p.storage.sqlite.history import BlockHistory
from dep2p.storage.sqlite.store import SqliteStore
from tests.node.history.capture.bounds_setup import findings
from tests.node.history.capture.capture_setup import all_of, gaps_marked, numbered
from tests.node.history.capture.long_history_setup import DAMAGE, Hubs, columns, disk, hubs, photos, read, send, signed
from tests.node.history.capture.repair_setup import add_copy, network, stored

__all__ = ["disk", "hubs", "network"]


@pytest.fixture
def reads(monkeypatch):
    """The messages that stores have returned."""
    rows = []
    for name in ("scan", "get"):

        def counted(*arguments, read=getattr(SqliteStore, name), **bounds):  # noqa: B008
            rows.extend(found := read(*arguments, **bounds))
            return found

        monkeypatch.setattr(SqliteStore, name, counted)
    return rows


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_start_a_rare_topic_and_last_values_do_not_read_the_history(autojump_clock, hubs, reads, is_killed):
    async with hubs.run(is_killed=is_killed) as hub:
        await add_copy(hub)
        await send(hub, numbered(0, 300))
        repeats = await signed(hub)
    reads.clear()
    async with hubs.run() as hub:
        assert await hub.services().captures.store(repeats) == {}
        await send(hub, [b"300"])
        assert await read(hub, "sensors.rare") == [b"13"]
        assert await read(hub, last=True) == [b"13", b"300"]
        assert len(reads) < 150
        assert await read(hub) == await stored(hub) == numbered(0, 301)


async def test_a_slow_reader_leaves_its_backlog_on_disk(autojump_clock, hubs, reads, monkeypatch):
    monkeypatch.setattr("dep2p.node.history.capture.reading.subscription._READ_AHEAD_ITEMS", 8)
    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", 4)
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, numbered(0, 60))
    async with hubs.run() as hub:
        await trio.sleep(3)
        reads.clear()
        async with hub.subscribe("sensors.>", since_s=3_600) as messages:
            await trio.sleep(3)
            assert 8 <= len(reads) < 30
            assert gaps_marked(await all_of(messages, 12)) == numbered(0, 60)


async def test_a_repeat_is_dropped_after_its_message_was_removed(autojump_clock, hubs):
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, numbered(0, 30))
        messages = await signed(hub)
        await hub.queues.of().delete("readings")
        await add_copy(hub)
        await hub.services().captures.store(messages[:5] + messages[6:] * 2)
        assert len(await stored(hub)) == 29
        await hub.queues.of().empty_all("readings")
    async with hubs.run() as hub:
        await trio.sleep(3)
        await hub.services().captures.store(messages)
        assert await stored(hub) == [b"5"]


async def test_a_write_with_an_unknown_outcome_is_not_stored_twice(autojump_clock, hubs, monkeypatch):
    def unanswered(*_arguments):
        raise StoreUnknownError("the disk has not answered")

    async with hubs.run() as hub:
        await add_copy(hub)
        with monkeypatch.context() as outage:
            outage.setattr(SqliteStore, "commit", unanswered)
            receipt = await hub.publish_reliably("sensors.a", b"once")
            await trio.sleep(20)
        await receipt.wait()
        assert await stored(hub) == [b"once"]


async def test_occasional_senders_share_commits_and_a_live_reader_reads_no_store(autojump_clock, hubs, reads):
    async with hubs.run() as hub:
        await add_copy(hub)
        async with hub.subscribe("sensors.>", durable="live") as live:
            await trio.sleep(1)
            await send(hub, numbered(0, 3))
            assert (await all_of(live, 1), reads) == (numbered(0, 3), [])
        messages, statistics = [(await signed(hub))[0] for _ in range(40)], hub.queue_store.engine.statistics
        before = statistics()["commits"]
        async with trio.open_nursery() as nursery:
            for message in messages:
                message.id = message.author = message.author[:6] + Identity.generate().public_key
                nursery.start_soon(hub.services().captures.store, [message])
                await trio.sleep(0.002)
        assert statistics()["commits"] - before <= 8
        assert len(await stored(hub)) == 43


async def test_columns_of_blocks_equal_those_of_single_messages(autojump_clock, hubs, reads, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.queues.columns.ANSWER_BYTES", 700)
    async with hubs.run() as hub:
        await add_copy(hub, max_attempts=1)
        await send(hub, [*numbered(0, 20), b"", bytes(900)])
        await hub.queues.of().publish("readings", b"not captured", key="k")
        await hub.publish("sensors.b", b"plain", headers={"unit": "C"})
        await send(hub, numbered(20, 40))
        (queue,) = hub.queue_store.engine.registry.capturing
        (log,) = queue.logs.values()
        queue.withdraw(log, log.visible - 30)
        reads.clear()
        from_blocks = await columns(hub)
        assert len(reads) <= 10
        identities = await columns(hub, identify=True)
        with_headers = await columns(hub, signed_headers=True)
        monkeypatch.setattr(BlockHistory, "block_after", lambda *_: None)
        assert identities == await columns(hub, identify=True)
        assert with_headers == await columns(hub, signed_headers=True)
        assert [body for _, body, _, _, headers in with_headers if not headers] == [b"not captured"]
        assert (from_blocks, 43) == (await columns(hub), len(from_blocks))


async def test_an_old_capture_converts_through_kills_in_the_space_that_it_has(
    autojump_clock, network, tmp_path, monkeypatch
):
    monkeypatch.setattr(BlockHistory, "block_items", 256)
    hubs, seal, allowed = Hubs(network, tmp_path), BlockHistory.seal, SimpleNamespace(seals=0)

    def seal_some(self, partition, after, method):
        allowed.seals -= 1
        return after if allowed.seals < 0 else seal(self, partition, after, method)

    monkeypatch.setattr(BlockHistory, "seal", seal_some)
    async with hubs.run() as hub:
        await hub.queues.of().create("readings", {"capture": "sensors.>"})
    write_past(tmp_path / "hub", FleetPast(3_000, 1, 1.7e9), is_sealed=False)
    assert not hubs.sql("select 1 from sqlite_master where name = 'index_pages'")
    [(pages,)], seen = hubs.sql("pragma page_count"), []
    for allowed.seals in (0, 2, 5, 99):
        async with hubs.run(is_killed=True) as hub:
            await trio.sleep(2)
            seen.append((await stored(hub), await columns(hub)))
    assert seen == [seen[0]] * 4
    assert hubs.sql("select sum(items) from segments where items > 64") == [(2_816,)]
    assert hubs.sql("pragma page_count")[0][0] < 1.1 * pages
    assert check_backup(tmp_path / "hub/queues.sqlite").messages == 3_000


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_read_first", [True, False])
async def test_a_damaged_block_comes_back_from_another_copy_under_its_offsets(autojump_clock, hubs, is_read_first):
    async with hubs.run("other") as other:
        await add_copy(other)
        async with hubs.run(beside=other) as hub:
            await add_copy(hub)
            await send(other, numbered(0, 40))
            before = [row[:2] for row in await columns(hub)]
        hubs.sql(DAMAGE)
        async with hubs.run(beside=other) as hub:
            if is_read_first:
                assert await read(hub) == numbered(0, 40)
            await trio.sleep(12)
            assert (hub.losses.unacknowledged, hub.losses.latest) == ((), None)
            assert not (hubs.root / "hub/losses.json").exists()
            assert [row[:2] for row in await columns(hub)] == before
    assert check_backup(hubs.root / "hub/queues.sqlite").messages == 40


async def test_a_damaged_block_without_another_copy_is_a_gap(autojump_clock, hubs):
    async with hubs.run() as hub:
        await add_copy(hub)
        for body in numbered(0, 40):
            await hub.publish("sensors.a", body)
            await trio.sleep(0.1)
    hubs.sql(DAMAGE)
    async with hubs.run() as hub:
        assert await read(hub) == [*numbered(0, 16), "gap", *numbered(24, 40)]


@pytest.mark.parametrize("pages", ["id = (select min(id) from index_pages)", "id > (select min(id) from index_pages)"])
async def test_a_damaged_index_is_built_again(autojump_clock, hubs, pages):
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, numbered(0, 40))
    hubs.sql(f"update index_pages set sum = 0 where {pages}")
    async with hubs.run() as hub:
        await send(hub, [b"40"])
        assert await hub.services().captures.store(await signed(hub)) == {}
        assert await stored(hub) == numbered(0, 41)
    assert hubs.sql("select id from index_pages where sum = 0") == []


async def test_long_copies_that_differ_at_their_start_compare_only_what_is_new(autojump_clock, hubs, monkeypatch):
    async with hubs.run("other") as other, hubs.run(beside=other) as hub:
        await add_copy(other)
        await send(other, numbered(0, 40))
        await add_copy(hub, retention_items=20)
        await trio.sleep(10)
        compare, ranges = history.compared, []
        monkeypatch.setattr(history, "compared", lambda *given: ranges.extend(given[0].ranges) or compare(*given))
        (running,) = hub.services().captures._running.values()
        monkeypatch.setattr(running.recorder, "append", lambda _entry: None)
        await other.publish("sensors.a", b"40")
        await trio.sleep(10)
        assert (await stored(hub), ranges) == (numbered(21, 41), [])
        assert hub.counters()["captures_messages_repaired"] == 41


async def test_the_default_bounds_of_queues_remove_no_history(autojump_clock, hubs, monkeypatch):
    monkeypatch.setattr("dep2p.protocols.queues.aging.retention._USUAL", QueueOptions(items_max=5, bytes_max=9))
    async with hubs.run() as hub:
        await add_copy(hub, items_max=5, bytes_max=9)
        await send(hub, numbered(0, 70))
        info = await hub.queues.of().info("readings")
        assert (info.kept, info.kept_bytes, findings(hub)) == (70, 130, [])
        await hub.queues.of().set_retention("readings", retention_s=5)
        await trio.sleep(10)
        info = await hub.queues.of().info("readings")
        assert (info.kept, info.kept_bytes) == (0, 0)


async def test_the_oldest_history_goes_before_the_disk_is_full(autojump_clock, hubs, disk):
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, photos(40))
        assert not findings(hub)
        assert 11 < (await hub.queues.of().info("readings")).history_fits_s < 22  # 40 took 11 seconds, and half of it
        await send(hub, photos(160)[40:])
        kept = await stored(hub)
        assert (kept, len(kept) > 60, disk.least_free > 0) == (photos(160)[-len(kept) :], True, True)
        assert f"({len(kept)} messages): its disk is nearly full" in findings(hub)[0]


async def test_other_files_cost_no_history_and_unfinished_messages_stay(autojump_clock, hubs, disk):
    async with hubs.run() as hub:
        await add_copy(hub)
        await send(hub, photos(40))
        disk.others = 220_000
        await send(hub, [b"small"])
        await trio.sleep(20)
        assert (len(await stored(hub)), findings(hub)) == (41, [])
        await hub.queues.of().create_channel("readings", "slow")
        await send(hub, photos(20))
        assert len(await stored(hub)) == 61
