"""Blocks and uncounted commits change nothing that a store's user sees, also through kills and damage."""

import contextlib
import hashlib
import shutil
import sqlite3
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from bench.hub.past import RARE_TOPIC, FleetPast, past_rows
from dep2p import Identity
from dep2p.errors import ProtocolError
from dep2p.protocols.queues.blocks import MessageBlock, encode_block
from dep2p.protocols.queues.range_set import Ranges
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.memory import MemoryStore
from dep2p.storage.sqlite.backup import count_messages
from dep2p.storage.sqlite.schema import has_history
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.storage.sqlite.wal import log_of
from tests.storage.sqlite.blocks_setup import everything, opened


def readings(count):
    return list(past_rows(FleetPast(count, 1, 1.8e9), Identity(bytes(32)), 1))


def killed(store, folder):
    """Leave in a folder what a kill would."""
    shutil.copytree(store.path.parent, folder)
    store.close()
    return folder


def sealed(folder, rows):
    store = opened(folder)
    for row in rows:
        store.commit(StoreBatch(appends=[row]))
    for after in range(0, len(rows), 100):
        store.history.seal(1, after, "auto")
    return store


@pytest.mark.parametrize("method", ["zstd", "zlib", "none"])
def test_a_block_gives_back_any_bytes(method):
    rng, rows = Random(1), readings(600)
    for at, row in enumerate(rows):
        cut = rng.randrange(24, len(row.meta))
        metas = row.meta, row.meta[:cut], row.meta * 2, row.meta[:cut] + rng.randbytes(2) + row.meta[cut + 2 :]
        rows[at] = replace(row, meta=metas[at % 4], body=row.body * (at % 3))
    block = MessageBlock(encode_block(rows, method))
    assert list(block.rows(1, block.seqs)) == rows
    assert (rows[1].body + rows[2].body in block.data) == (method == "none")


def test_a_lone_reading_takes_little_more_than_its_signature():
    assert len(encode_block(readings(4_096))) / 4_096 < 110


def test_a_block_of_the_first_version_is_read():
    block = MessageBlock(Path(__file__).with_name("block-1.bin").read_bytes())
    block.check()
    rows = list(block.rows(1, block.seqs))
    assert block.find(RARE_TOPIC.encode().__eq__) == [60]
    assert hashlib.sha256(b"".join(row.meta + row.body for row in rows)).hexdigest()[:16] == "112812db47ec00b5"


def test_every_changed_or_missing_byte_of_a_block_is_noticed():
    data = encode_block(readings(3))
    for at in range(len(data)):
        for wrong in (data[:at], data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]):
            with pytest.raises(ProtocolError):
                MessageBlock(wrong).check()


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(4))
def test_random_commits_seals_removals_and_kills_match_the_store_in_memory(tmp_path, seed):
    rng, rows, store, model = Random(seed), readings(2_500), opened(tmp_path / "0"), MemoryStore()
    model.open()
    gone, last, after = Ranges([(0, 0)]), 0, 0
    for step in range(1, 200):
        chance, batch = rng.random(), StoreBatch()
        if chance < 0.6 or not last:
            batch.appends = rows[last : last + rng.choice([1, 1, 1, 9, 70])]
            last += len(batch.appends)
        elif chance < 0.8:
            after = store.history.seal(1, max(after, gone.around(0)[1]), "auto")
        elif chance < 0.92:
            low = min(last, rng.choice([gone.around(0)[1] + 1, rng.randint(1, last)]))
            gone.add_range(low, min(last, low + rng.choice([0, 30, 150])))
            low, high = gone.around(low)
            batch = StoreBatch(gaps={1: [(low, high)]}) if low else StoreBatch(trims={1: high})
        else:
            store, after = opened(killed(store, tmp_path / str(step))), after // 2
        if not batch.is_empty:
            store.commit(batch)
            model.commit(batch)
        seqs = sorted(rng.sample(range(1, last + 9), 5))
        assert (store.load_partition(1), store.get(1, seqs)) == (model.load_partition(1), model.get(1, seqs))
    assert everything(store) == everything(model)
    store.close()


def test_a_lone_message_of_a_capture_writes_about_one_page(tmp_path):
    store = sealed(tmp_path, readings(100))
    assert log_of(store.path).stat().st_size < 100 * 1.5 * 8_192
    store.close()


def test_uncounted_commits_are_in_a_backup_and_their_loss_is_counted(tmp_path):
    rows, losses = readings(9), []
    store = sealed(tmp_path / "live", rows[:6])
    size = log_of(store.path).stat().st_size
    for row in rows[6:]:
        store.commit(StoreBatch(appends=[row]))
    store.copy_to(tmp_path / "backup", lambda: None)
    with (backup := SqliteStore(tmp_path / "backup")).reading():
        assert count_messages(backup, 1) == 9
    with log_of(killed(store, tmp_path / "cut") / "q").open("r+b") as log:
        log.truncate(size)
    with contextlib.closing(opened(tmp_path / "cut", losses)) as store:
        assert (everything(store), [each.count for each in losses]) == (rows[:6], [3])


def test_a_second_kill_during_the_start_reports_no_loss(tmp_path, monkeypatch):
    store = sealed(tmp_path / "0", rows := readings(5))
    monkeypatch.setattr("dep2p.storage.sqlite.tally.Tally.begin", lambda *_: None)
    for name in "12":
        store = opened(killed(store, tmp_path / name))
    assert everything(store) == rows
    store.close()


@pytest.mark.parametrize("damage", ["data = substr(data, 1, 999)", "data = 7", "items = 99", "sum = 'x'"])
@pytest.mark.parametrize("parts", [1, 2])
def test_a_damaged_block_is_reported_once_and_mended_in_its_place(tmp_path, damage, parts):
    rows, losses = readings(350), []
    sealed(tmp_path, rows).close()
    with contextlib.closing(sqlite3.connect(tmp_path / "q")) as db, db:
        db.execute(f"update segments set {damage} where id = (1 << 40) + 101")
    with contextlib.closing(opened(tmp_path, losses)) as store:
        assert store.history.scrub(1, 100) == 200
        assert set(store.history.damaged[1]) == {(101, 200)}
        assert [row for row in everything(store) if row.meta] == rows[:100] + rows[200:]
        for part in range(parts):
            store.history.mend(1, rows[100 + part : 200 : parts], "auto")
        assert (everything(store), [each.count for each in losses]) == (rows, [100])
        assert count_messages(store, 1) == 350


def test_a_removed_partition_takes_its_blocks_and_its_index_along(tmp_path):
    store = sealed(tmp_path, readings(250))
    store.history.save_index(1, dict.fromkeys(range(5_000), b"page"), True)
    store.commit(StoreBatch(partitions_removed=[1]))
    store.close()
    with contextlib.closing(opened(tmp_path)) as store, store.reading_rows() as db:
        while store.tidy_in_s() == 0:
            store.tidy()
        store.history.save_index(1, {0: b"late"}, False)
        for table in ("segments", "block_topics", "index_pages", "partitions"):
            assert db.execute(f"select count(*) from {table}").fetchone() == (0,)


@pytest.mark.parametrize(("partition", "expected"), [(1, True), (2, False)])
def test_only_a_capture_adds_the_tables_of_history(tmp_path, partition, expected):
    store = sealed(tmp_path, [replace(row, partition=partition) for row in readings(2)])
    with contextlib.closing(store), store.reading_rows() as db:
        assert has_history(db) == expected


def test_a_file_with_history_is_converted_without_a_copy(tmp_path, caplog):
    with contextlib.closing(sealed(tmp_path, readings(2))) as store, store.reading_rows() as db:
        db.execute("pragma user_version=6")
    with contextlib.closing(opened(tmp_path)) as store, store.reading_rows() as db:
        assert db.execute("select * from pragma_user_version, format").fetchall() == [(7, "0.16.0")]
    assert "from format 6 to 7" in caplog.text and not list(tmp_path.glob("*.format-*"))
