"""A file is on disk before it gets its name, and that name is on disk before the call returns."""

import os
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import unquote

import pytest
import trio
import zstandard

from dep2p import Identity, Realm
from dep2p.base.files.formats import BLOCKED
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.seams import time
from dep2p.daemon.backup.unfinished import new_file
from dep2p.node.realm.ledger.file import append_joins
from dep2p.node.tracing.file_writer import _Growing
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.sqlite import backup
from dep2p.storage.sqlite.connection import connect
from dep2p.storage.sqlite.store import SYNC_INTERVAL_S, SqliteStore
from dep2p.storage.sqlite.versions import keep_copy
from dep2p.storage.sqlite.wal import spare_of
from dep2p.testing import open_nodes
from dep2p.traces.files import FileName, GrowingFile
from dep2p.traces.places import DirectoryPlace
from dep2p.traces.salvage import salvage
from tests.storage.losses_setup import Outbox, Queues
from tests.storage.power_loss import watching
from tests.storage.sqlite.bad_sectors_setup import damaged_files, sound
from tests.storage.sqlite.blocks_setup import everything, opened

__all__ = ["sound"]


def receive_file(path):
    async def main():
        async with open_nodes(2) as (ann, bob), bob.receive_files(path.parent, free_bytes_min=0):
            await ann.send_file(bob.peer_id, Path(elsewhere, path.name))

    with tempfile.TemporaryDirectory() as elsewhere:
        Path(elsewhere, path.name).write_bytes(b"data")
        trio.run(main)


def write_archive(path):
    with new_file(path, path.parent) as file:
        file.write(b"data")


def closed_queues(path):
    queues = Queues(path, [])
    queues.add(1)
    queues.store.close()
    return path


WRITERS = {
    "key": lambda path: Identity.generate().save(path),
    "realm": lambda path: Realm.generate("team").save(path),
    "private file": lambda path: replace_private_file(path, b"data"),
    "received file": receive_file,
    "archive": write_archive,
    "backup of queues": lambda path: backup.complete(closed_queues(path.with_name("copy")), path),
    "restored queues": lambda path: backup.restore(closed_queues(path.with_name("copy")), path),
}


@pytest.mark.parametrize("kind", WRITERS)
def test_a_power_loss_leaves_no_part_of_a_file_and_does_not_undo_a_finished_write(tmp_path, kind):
    with watching(tmp_path) as disk:
        WRITERS[kind](tmp_path / "file")
    assert disk.renaming_to("file").was_source_synced
    assert not disk.unsynced().matching("file")


def test_a_collected_trace_is_synced_with_all_its_new_folders(tmp_path):
    with watching(tmp_path) as disk:
        DirectoryPlace(tmp_path).write("day/hour/file", b"data")
    assert disk.renaming_to("day/hour/file").was_source_synced
    assert not disk.unsynced().matching("*")


def test_a_trace_file_is_synced_before_it_counts_as_complete(tmp_path):
    with watching(tmp_path) as disk:
        converted, abandoned = (GrowingFile(tmp_path, FileName("ann", 1, number), 0) for number in (1, 2))
        for each in (converted, abandoned):
            each.append([], zstandard.ZstdCompressor())
        converted.finish()
        salvage(tmp_path)
        recorded = _Growing(tmp_path / "recorded", 0)
        recorded.append(b"frame")
        recorded.finish()
    assert [each.was_source_synced for each in disk.renamings] == [True] * 3


def test_each_join_of_a_member_is_synced(tmp_path):
    with watching(tmp_path) as disk:
        for encoded in (b"first", b"second"):
            append_joins(tmp_path / "ledger", [SimpleNamespace(encoded=encoded)])
            assert any(tmp_path.iterdir()) and not disk.unsynced().matching("*")


@pytest.mark.parametrize("kind", [Queues, Outbox])
def test_a_store_has_sqlite_sync_each_commit(tmp_path, monkeypatch, kind):
    connections, open_database = {}, sqlite3.connect

    def noted(name, **options):
        db = connections[unquote(name)] = open_database(name, **options)
        return db

    monkeypatch.setattr(sqlite3, "connect", noted)
    user = kind(tmp_path / "store", [])
    with closing(user.store):
        user.add(1)
        db = connections[f"file:{tmp_path / 'store'}"]
        settings = [db.execute(f"pragma {each}").fetchone() for each in ("synchronous", "fullfsync")]
    assert settings == [(2,), (1,)]


def test_a_new_store_syncs_its_name_and_the_log_that_it_keeps_as_a_spare(tmp_path):
    with watching(tmp_path) as disk, closing(SqliteStore(tmp_path / "store")) as store:
        store.open()
        assert "store" not in disk.unsynced().names
        store.commit(StoreBatch(appends=[MessageRow(1, 1, b"m", b"data")]))
    assert disk.renaming_to(spare_of(store.path).name).was_source_synced


def test_the_header_of_an_empty_log_is_synced_before_zeros_follow_it(tmp_path, monkeypatch):
    sizes = []
    with closing(SqliteStore(tmp_path / "store")) as store:
        store.open()
        with store.reading_rows() as db:
            db.execute("pragma wal_checkpoint(truncate)").fetchall()
        monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
        store.commit(StoreBatch(appends=[MessageRow(1, 1, b"m", b"data")]))
        assert sizes == [32]


@pytest.mark.parametrize("is_idle", [False, True])
def test_commits_are_synced_when_their_interval_ends(tmp_path, monkeypatch, is_idle):
    now_s = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    with (
        watching(tmp_path) as disk,
        closing(SqliteStore(tmp_path / "store", sync="interval", reserve_bytes=0)) as store,
    ):
        store.open()
        for seq in (1, 2):
            store.commit(StoreBatch(appends=[MessageRow(1, seq, b"m", b"data")]))
        assert "store-wal" in disk.unsynced().contents
        now_s += 2 * SYNC_INTERVAL_S
        if is_idle:
            store.tidy()
        else:
            store.commit(StoreBatch(appends=[MessageRow(1, 3, b"m", b"data")]))
        assert "store-wal" not in disk.unsynced().contents


def test_the_copy_of_an_old_format_is_synced_before_the_conversion(tmp_path):
    with closing(connect(path := closed_queues(tmp_path / "store"))) as db, watching(tmp_path) as disk:
        assert keep_copy(db, path, BLOCKED, 1).name not in disk.unsynced().names


def test_a_repaired_store_is_synced_and_never_meets_the_old_log(sound, tmp_path):
    for _ in damaged_files(sound, tmp_path, "zeros", 20):
        (tmp_path / "q-wal").touch()
        with watching(tmp_path) as disk, closing(opened(tmp_path, [])) as store:
            everything(store)
        if any(each.target == "q" for each in disk.renamings):
            break
    assert disk.renaming_to("q").was_source_synced
    assert "q-wal" not in disk.renaming_to("q").unsynced.names
    assert "q" not in disk.unsynced().names
