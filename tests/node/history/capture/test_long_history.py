"""A capture in blocks: it starts without reading its history, stays a queue, heals, and leaves its disk some room."""

import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from random import Random
from types import SimpleNamespace

import pytest
import trio

from bench.hub.past import FleetPast, write_past
from dep2p import Identity, Node, Realm
from dep2p.errors import StoreUnknownError
from dep2p.node.history.capture.envelope import envelope_in, message_of
from dep2p.node.history.capture.recording.history import History
from dep2p.protocols.queues.columns import numbers_in
from dep2p.protocols.queues.operations.offsets import FindOffsets, ReadColumns
from dep2p.protocols.queues.options import QueueOptions
from dep2p.storage.sqlite.backup import check_backup
from dep2p.storage.sqlite.history import BlockHistory, DiskRoom
from dep2p.storage.sqlite.store import SqliteStore
from tests.node.history.capture.small_blocks import small_blocks
from tests.node.history.capture.test_bounds import findings
from tests.node.history.capture.test_capture import all_of, gaps_marked, numbered
from tests.node.history.capture.test_repair import add_copy, network, stored

__all__ = ["network"]


class Hubs:
    """Nodes with a data directory each, which can start again."""

    def __init__(self, network, root):
        self._network, self.root, self._realm = network, root, Realm.generate("test")

    @asynccontextmanager
    async def run(self, name="hub", beside=None, *, is_killed=False):
        folder = self.root / name
        folder.mkdir(mode=0o700, exist_ok=True)
        host = self._network.host(Identity.load_or_create(folder / "node.key"))
        known = beside.listen_addrs() if beside else []
        async with Node.open(self._realm, host=host, identity=host.identity, data_dir=folder, bootstrap=known) as node:
            yield node
            if is_killed:
                await node.queue_store.engine.call(shutil.copytree, folder, self.root / "killed")
        self._network.remove(host.peer_id)
        if is_killed:
            shutil.rmtree(folder)
            (self.root / "killed").rename(folder)

    def sql(self, statement):
        with closing(sqlite3.connect(self.root / "hub/queues.sqlite")) as db, db:
            return db.execute(statement).fetchall()


@pytest.fixture
def hubs(network, tmp_path):
    with small_blocks():
        yield Hubs(network, tmp_path)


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


async def send(node, bodies):
    for body in bodies:
        await (await node.publish_reliably("sensors.rare" if body == b"13" else "sensors.a", body)).wait()
    await trio.sleep(3)


async def signed(node):
    engine, realm_id = node.queue_store.engine, node.membership().realm_id
    rows = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=999)
    return [message_of(envelope_in(row.attributes), row.body) for row in rows]


async def read(node, topic="sensors.>", **start):
    async with node.subscribe(topic, **(start or {"since_s": 3_600})) as messages:
        return gaps_marked(await all_of(messages, 12))


async def columns(node, **more):
    queues, rows = node.queues.of(), []
    found = await queues.ask(FindOffsets(queue="readings", items_max=999))
    after = found.after
    while after < found.until.offset:
        page = await queues.ask(ReadColumns(queue="readings", after=after, until=found.until, **more))
        bounds, after = numbers_in(page.body_bounds), page.after
        numbers = zip(*map(numbers_in, (page.offsets, page.published_us, page.attribute_indexes)), strict=True)
        for at, (offset, at_us, label) in enumerate(numbers):
            rows.append((offset, page.bodies[bounds[at] : bounds[at + 1]], at_us, page.attributes[label]))
            if page.signed_header_bounds:
                start, end = numbers_in(page.signed_header_bounds)[at : at + 2]
                rows[-1] += (page.signed_headers[start:end],)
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
    monkeypatch.setattr("dep2p.node.history.capture.recording.history._PAGE_ITEMS", 4)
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
    assert hubs.sql("pragma user_version") == [(5,)]
    [(pages,)], seen = hubs.sql("pragma page_count"), []
    for allowed.seals in (0, 2, 5, 99):
        async with hubs.run(is_killed=True) as hub:
            await trio.sleep(2)
            seen.append((await stored(hub), await columns(hub)))
    assert seen == [seen[0]] * 4
    assert hubs.sql("select sum(items) from segments where items > 64") == [(2_816,)]
    assert hubs.sql("pragma page_count")[0][0] < 1.1 * pages
    assert check_backup(tmp_path / "hub/queues.sqlite").messages == 3_000


DAMAGE = "update segments set data = zeroblob(99) where id = (select id from segments limit 1 offset 2)"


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
        compare, ranges = History._compare, []
        monkeypatch.setattr(History, "_compare", lambda *given: ranges.extend(given[1].ranges) or compare(*given))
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


@pytest.fixture
def disk(monkeypatch):
    """A disk of 400 kB for messages, of which other files take ``others``."""
    state = SimpleNamespace(others=0, least_free=400_000)

    def room(history):
        with history._file.reading_rows() as db:
            free = 400_000 - state.others - db.execute("select sum(length(data)) from segments").fetchone()[0]
        state.least_free = min(state.least_free, free)
        return DiskRoom(max(0, free), 400_000)

    monkeypatch.setattr(BlockHistory, "room", room)
    monkeypatch.setattr("dep2p.protocols.capture.disk_budget._SLACK_BYTES", 10_000)
    return state


def photos(count):
    return [Random(number).randbytes(4_000) for number in range(count)]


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
