"""A queue store that is restored from a backup gives no message id and no fencing epoch again."""

import copy
import math
import shutil

import pytest
import trio

from dep2p.daemon.backup.parts import unpacked_files
from dep2p.daemon.backup.restoring import put_in_place
from dep2p.errors import StoreError
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.fresh_numbers import FreshNumbers, fresh_numbers
from dep2p.protocols.queues.names import message_id, parse_message_id
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from dep2p.storage.sqlite.backup import restore
from dep2p.storage.sqlite.store import SqliteStore
from tests.node.queues.broker.engine_setup import PersistentMemoryStore, messages
from tests.node.queues.nodes import running_engine

pytestmark = pytest.mark.usefixtures("machine_clock")


class RecordingStore(PersistentMemoryStore):
    """Begins with the given commits, and keeps all of them."""

    def __init__(self, batches=()):
        super().__init__()
        self.batches = []
        for batch in batches:
            self.commit(batch)

    def commit(self, batch):
        super().commit(batch)
        self.batches.append(copy.deepcopy(batch))


async def _take(engine, count):
    found = []
    async with await engine.subscribe("", "jobs", "c", SubscribeOptions(max_in_flight=9)) as consumer:
        while len(found) < count:
            found += await consumer.receive()
        consumer.finish([(each.partition, each.seq) for each in found])
    await engine.flush()
    return [each.body for each in found]


async def test_ids_after_a_restore_are_new(autojump_clock, tmp_path):
    autojump_clock.autojump_threshold, autojump_clock.rate = math.inf, 1  # the store has a thread
    path, backup = tmp_path / "queues.sqlite", tmp_path / "backup.sqlite"
    async with running_engine(SqliteStore(path)) as engine:
        await engine.create_queue("", "jobs")
        await engine.create_channel("", "jobs", "c")
        given = await engine.publish("", "jobs", messages(b"old"))
    shutil.copy(path, backup)
    for _restore in range(2):
        autojump_clock.jump(1)
        shutil.copy(backup, path)
        async with running_engine(SqliteStore(path)) as engine:
            await engine.create_queue("", "later")  # its partition gets the same number each time
            given += await engine.publish("", "later", messages(b"x"))
            given += await engine.publish("", "jobs", messages(b"a", b"bb"))
            info = await engine.inspector.summary("", "jobs")
            assert (info.messages, info.bytes) == (3, 6)
            assert await _take(engine, 3) == [b"old", b"a", b"bb"]
            assert (await engine.inspector.summary("", "jobs")).messages == 0
        async with running_engine(SqliteStore(path)) as engine:
            assert (await engine.inspector.summary("", "jobs")).messages == 0
    assert len(set(given)) == 7
    assert [parse_message_id(message_id(*each)) for each in given] == given


@pytest.mark.parametrize("is_store_lost", [False, True])
@pytest.mark.parametrize("is_whole_node", [False, True])
async def test_ids_after_a_restore_are_new_when_numbers_ran_ahead_of_the_clock(
    autojump_clock, tmp_path, is_whole_node, is_store_lost
):
    autojump_clock.autojump_threshold = math.inf  # the store has a thread; the clock stands still
    path, backup, folder = tmp_path / "node" / "queues.sqlite", tmp_path / "backup.sqlite", tmp_path / "unpacked"
    path.parent.mkdir()
    folder.mkdir()

    async def publish():
        async with running_engine(SqliteStore(path)) as engine:
            await engine.create_queue("", "jobs")
            return await engine.publish("", "jobs", messages(b"a", b"b"))

    given = await publish()
    shutil.copy(path, backup)
    given += await publish()
    if is_store_lost:
        path.unlink()
    for _restore in range(2):
        if is_whole_node:
            shutil.copy(backup, folder / path.name)
            put_in_place(folder, unpacked_files(path.parent))
        else:
            restore(backup, path)
        given += await publish()
    assert given == sorted(set(given))
    assert not list(path.parent.glob(".*"))


async def test_ids_of_dead_letters_after_a_restore_are_new(autojump_clock):
    async def dead_id(store):
        await trio.sleep(1)
        async with running_engine(store) as engine:
            await engine.create_queue("", "jobs")
            await engine.publish("", "jobs", messages(b"x"))
            async with await engine.subscribe("", "jobs", "c") as consumer:
                (message,) = await consumer.receive()
                consumer.apply([DeliveryResult(Settle.REJECT, message.partition, message.seq, 0, "no")])
            return (await engine.dead_letters.page("", "jobs", "c"))[-1].id

    store = RecordingStore()
    first = await dead_id(store)
    backup = RecordingStore(store.batches)
    assert first < await dead_id(store) < await dead_id(backup)


async def test_epochs_after_a_restore_are_higher(autojump_clock):
    async def epoch(store):
        await trio.sleep(10)
        async with running_engine(store) as engine:
            await engine.create_queue("", "jobs")
            await engine.publish("", "jobs", messages(b"x"))
            async with await engine.subscribe_exclusive("", "jobs", "c") as consumer:
                return (await consumer.receive())[0].epoch

    store = RecordingStore()
    first = await epoch(store)
    backup = RecordingStore(store.batches)
    assert first < await epoch(store) < await epoch(store) < await epoch(backup)


@pytest.mark.parametrize("fails_first", [False, True])
async def test_skipped_numbers_never_count_as_messages(autojump_clock, fails_first):
    store = RecordingStore()
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await engine.create_channel("", "jobs", "c")
        await engine.publish("", "jobs", messages(b"old"))

    def refuse(batch):
        if batch.appends:
            raise StoreError("no")

    async with running_engine(store) as engine:
        if fails_first:
            store.trouble = refuse
            with pytest.raises(StoreError):
                await engine.publish("", "jobs", messages(b"refused"))
        store.trouble = lambda _batch: None
        await engine.publish("", "jobs", messages(b"new"))
    while not store.batches[-1].appends:  # a crash right after the commit of the message
        store.batches.pop()
    async with running_engine(RecordingStore(store.batches)) as engine:
        await engine.loaded("", "jobs")
        assert engine.registry.find("", "jobs").channel("c").depth == 2
        assert await _take(engine, 2) == [b"old", b"new"]


@pytest.mark.parametrize("year", [1970, 2100])
def test_an_absurd_clock_skips_no_numbers(year):
    assert fresh_numbers((year - 1970) * 365 * 86_400 * 10**6) == FreshNumbers()
