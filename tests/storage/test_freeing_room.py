"""Each way to free space works on a real disk with no byte free, also for many times what the reserve holds."""

import contextlib
import os

import pytest
import trio

from dep2p.errors import StoreFullError
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.wire import NUMBER_MAX
from dep2p.protocols.queues.records import (
    RETAINED_KEY,
    Cursor,
    CursorChange,
    DeadLetterRow,
    MessageRow,
    StateRow,
    StoreBatch,
)
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SendWindowRow, SqliteDeliveryStore
from dep2p.storage.sqlite.store import SqliteStore
from tests.node.delivery.daemons import Readers, run_at_a_site
from tests.storage.full_disk_setup import fill, small_disk

pytestmark = pytest.mark.real

_BACKLOG_BYTES = 4_000_000


@pytest.fixture
def disk(tmp_path):
    with small_disk(tmp_path, 24 << 20):
        yield tmp_path


def sent(numbers, size_bytes, lanes="ab"):
    bodies = {number: os.urandom(size_bytes) for number in numbers}
    rows = [OutboxRow("r", lane, at, 0, "n", "t", b"", 0, body) for at, body in bodies.items() for lane in lanes]
    windows = {("r", lane): SendWindowRow(bytes(8), numbers.stop) for lane in lanes}
    return DeliveryBatch(added=rows, windows=windows, copies=[len(lanes)] * len(numbers))


def lost(number, size_bytes):
    return "r", LostMessage("a", number, 0, 0, "n", "t", b"", 0, bytes(size_bytes), 0, "failed", "", False)


@pytest.mark.parametrize("size_bytes", [400, 400_000])
@pytest.mark.parametrize("way", ["cleared", "removed", "listed", "forgotten", "forgotten peer"])
def test_an_outbox_frees_room_without_room(disk, way, size_bytes):
    numbers = range(1, 1 + _BACKLOG_BYTES // size_bytes)
    keys = [("r", "a", each) for each in numbers]
    with contextlib.closing(SqliteDeliveryStore(disk / "outbox")) as store:
        is_list = way.startswith("forgotten")
        store.commit(
            DeliveryBatch(lost=[lost(at, size_bytes) for at in numbers]) if is_list else sent(numbers, size_bytes)
        )
    fill(disk)
    with contextlib.closing(SqliteDeliveryStore(disk / "outbox")) as store:
        fill(disk)
        if way == "listed":
            store.commit(DeliveryBatch(cleared=[("r", "b", 0, NUMBER_MAX)]))
            listed = [lost(at, size_bytes) for at in numbers[::10]]
            store.commit(DeliveryBatch(removed=keys, lost=listed))
            assert store.load("r").lost == [each for _, each in listed]
        elif is_list:
            store.commit(
                DeliveryBatch(forgotten=keys) if way == "forgotten" else DeliveryBatch(forgotten_peers=[("r", "a")])
            )
            assert store.load("r").lost == []
        else:
            store.commit(
                DeliveryBatch(removed=keys) if way == "removed" else DeliveryBatch(cleared=[("r", "a", 0, NUMBER_MAX)])
            )
            assert [(row.peer, len(row.body)) for row in store.load("r").rows] == [("b", size_bytes)] * len(numbers)
            store.commit(DeliveryBatch(cleared=[("r", "b", 0, NUMBER_MAX)]))
        assert store.load("r").rows == []
        assert store.used_bytes < _BACKLOG_BYTES / 3
        for number in range(5):
            store.commit(sent(range(number, number + 1), 400_000))


def test_a_crash_while_a_backlog_is_cleared_leaves_its_beginning(disk, monkeypatch):
    with contextlib.closing(SqliteDeliveryStore(disk / "outbox")) as store:
        store.commit(sent(range(1, 2_001), 400, "a"))
        fill(disk)
        store.commit(next(store._steps(DeliveryBatch(cleared=[("r", "a", 100, 2_000)]))))
        numbers = [row.number for row in store.load("r").rows]
    assert numbers == [*range(1, len(numbers) + 1)]
    assert 100 < len(numbers) < 2_000


@pytest.mark.timeout(600)
@pytest.mark.long_except("24-2-500000")
@pytest.mark.parametrize(("disk_mib", "times", "size_bytes"), [(24, 2, 500_000), (64, 10, 500_000)])
def test_a_publisher_whose_subscribers_are_gone_accepts_many_times_its_disk(tmp_path, disk_mib, times, size_bytes):
    small, body = tmp_path / "small", os.urandom(size_bytes)

    async def story(site):
        shop, *displays = (
            await site.daemon({"node.data_dir": str(small / "shop")}),
            await site.daemon(),
            await site.daemon(),
        )
        async with shop.client() as author, Readers() as readers:
            for each in displays:
                await shop.connect(each)
                async with each.client() as display:
                    got = await readers.start(display.subscribe("news", keep_seat=True))
                    await trio.sleep(5)
                    await each.stop()
                    got.stop()
            for _ in "at first", "after a drop":
                for number in range(times * (disk_mib << 20) // size_bytes):
                    await author.publish_reliably("news", b"%d" % number + body)
                assert await author.outbox.drop() > 0

    small.mkdir()
    with small_disk(small, disk_mib << 20):
        run_at_a_site(story, tmp_path)


_COUNT, _SIZE_BYTES = 3_000, 1_500
_SEQS = range(1, _COUNT + 1)


def messages():
    """Messages that are published one by one each have a row."""
    return [StoreBatch(appends=[MessageRow(1, seq, b"", os.urandom(3_900))], groups=[1]) for seq in _SEQS]


def dead_letters():
    return [StoreBatch(dead_added=[DeadLetterRow(1, at, 1, at, 0, 1, b"", bytes(_SIZE_BYTES), b"") for at in _SEQS])]


def retries():
    states = [StateRow(1, 1, at, 1, 0, bytes(_SIZE_BYTES)) for at in _SEQS]
    return [StoreBatch(cursors={(1, 1): CursorChange(Cursor(0, _COUNT), states_set=states)})]


def values():
    return [StoreBatch(definitions={f"{RETAINED_KEY}{at}": bytes(_SIZE_BYTES) for at in _SEQS})]


_WAYS = {
    "trim": (messages, StoreBatch(trims={1: _COUNT})),
    "gap": (messages, StoreBatch(gaps={1: [(2, _COUNT - 1)]})),
    "partition": (messages, StoreBatch(partitions_removed=[1])),
    "partition with retries": (retries, StoreBatch(partitions_removed=[1])),
    "channel": (dead_letters, StoreBatch(channels_removed=[1])),
    "channel with retries": (retries, StoreBatch(channels_removed=[1])),
    "dead letters": (dead_letters, StoreBatch(dead_removed=[(1, at) for at in _SEQS])),
    "emptied": (retries, StoreBatch(cursors={(1, 1): CursorChange(Cursor(_COUNT, _COUNT))})),
    "seek": (retries, StoreBatch(cursors={(1, 1): CursorChange(Cursor(0, 0), is_reset=True)})),
    "values": (values, StoreBatch(definitions={f"{RETAINED_KEY}{at}": None for at in _SEQS})),
}


@pytest.mark.parametrize("way", _WAYS)
def test_a_store_of_queues_frees_room_without_room(disk, way):
    stored, freeing = _WAYS[way]
    with contextlib.closing(store := SqliteStore(disk / "queues", sync="never")):
        store.open()
        for each in [StoreBatch(appends=[MessageRow(2, 1, b"", b"stays")], groups=[1]), *stored()]:
            store.commit(each)
    fill(disk)
    more = [StoreBatch(appends=[MessageRow(3, at, b"", os.urandom(400_000))], groups=[1]) for at in range(1, 9)]
    with contextlib.closing(store := SqliteStore(disk / "queues", sync="never")):
        store.open()
        fill(disk)
        with pytest.raises(StoreFullError):
            store.commit(more[0])
        store.commit(freeing)
        while store.tidy_in_s() == 0:
            store.tidy()
        for each in more:
            store.commit(each)
        assert [row.body for row in store.get(2, [1])] == [b"stays"]
