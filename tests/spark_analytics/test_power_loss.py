"""A table's files are on disk before readers see them, and before its ledger relies on them."""

import os
import sqlite3

from dep2p.base.files.whole_file import replace_whole_file
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.pieces import whole_files, write_pieces
from dep2p.spark_analytics.file_offsets import OffsetLedger, open_ledger
from dep2p.spark_analytics.table import files
from dep2p.spark_analytics.table.delta import DeltaPublisher, delta_names
from dep2p.spark_analytics.table.writer import open_table
from tests.spark_analytics.followed import CollectedMember, one_round
from tests.spark_analytics.table_changes_setup import _old_table
from tests.storage.power_loss import watching


def test_small_files_are_synced_before_they_get_their_names(tmp_path):
    with watching(tmp_path) as disk:
        replace_whole_file(tmp_path / "state", b"data")
        assert not disk.unsynced().matching("*")
        write_pieces(tmp_path / "pieces", whole_files({"a": 1}))
    assert [each.was_source_synced for each in disk.renamings] == [True, True]


def test_a_mirror_without_hard_links_syncs_its_copies_and_folders(tmp_path, monkeypatch):
    def no_link(_source, _target):
        raise PermissionError("this file system has no hard links")

    (file := tmp_path / "source/day/file").parent.mkdir(parents=True)
    file.write_bytes(b"data")
    monkeypatch.setattr(os, "link", no_link)
    with watching(tmp_path) as disk:
        files.mirror([file], tmp_path / "source", tmp_path / "target")
    assert (tmp_path / "target/day/file").exists() and not disk.unsynced().matching("*")


def test_a_replaced_table_is_synced(tmp_path):
    (table := tmp_path / "table").mkdir()
    with watching(tmp_path) as disk:
        scratch = files.TableScratch(table)
        ((new := scratch.new()) / "file").write_bytes(b"data")
        scratch.replace(table, new)
    assert (table / "file").exists() and not disk.unsynced().matching("table*")


def test_a_migration_a_commit_and_retention_each_sync_what_the_next_step_relies_on(tmp_path, monkeypatch):
    ann, out, at_saves, save = CollectedMember(tmp_path / "traces"), tmp_path / "out", [], OffsetLedger.save

    def noted_save(ledger, *arguments):
        at_saves.append(disk.unsynced())
        save(ledger, *arguments)

    _old_table(ann, out)
    monkeypatch.setattr(OffsetLedger, "save", noted_save)
    with watching(out) as disk:
        one_round(ann.folder, out)
        assert any(out.glob("stream/*")) and not disk.unsynced().matching("stream/*")
        ann.store(72)
        one_round(ann.folder, out, keep_days=1)
    assert disk.renaming_to("checkpoint/incoming/batch=*").was_source_synced
    assert at_saves and not any(each.matching("checkpoint/incoming/*") for each in at_saves)
    assert not disk.renaming_to("checkpoint/incoming/published").unsynced.matching("silver/*")
    assert disk.renaming_to("*.kept").was_source_synced
    assert not disk.renaming_to("silver/_expiring").unsynced.matching("silver/batch=*")


def test_a_published_batch_cannot_come_back_in_part(tmp_path, monkeypatch):
    (out := tmp_path / "out").mkdir()
    at_removals = []

    def noted_removal(path):
        if (path / "published").exists():
            at_removals.append(disk.unsynced().matching("checkpoint/incoming/*"))
        files.remove_tree(path)

    monkeypatch.setattr("dep2p.spark_analytics.table.writer.remove_tree", noted_removal)
    with watching(out) as disk:
        one_round(CollectedMember(tmp_path / "traces").store(0)[0], out)
    assert at_removals == [set()]


def test_a_delta_table_lists_only_synced_files(tmp_path):
    one_round(CollectedMember(tmp_path / "traces").store(0)[0], tmp_path / "out")
    publisher = DeltaPublisher(str(tmp_path / "delta"), "pipeline")
    with watching(tmp_path) as disk:
        publisher.publish(delta_names([str(each) for each in tmp_path.glob("out/silver/batch=*")]))
    assert any(tmp_path.glob("delta/part=*/*/*")) and not disk.unsynced().matching("delta/part=*")


def test_the_ledger_has_sqlite_sync_its_folder_too(tmp_path, monkeypatch):
    database = sqlite3.connect(tmp_path / "ledger")
    monkeypatch.setattr(sqlite3, "connect", lambda _path: database)
    with open_ledger(tmp_path / "ledger"):
        assert database.execute("pragma synchronous").fetchone() == (3,)


def test_a_batch_with_an_unreadable_file_cannot_come_back(tmp_path):
    missing = str(tmp_path / "missing.jsonl")
    with open_table(tmp_path, dict, print) as table, LocalEngine().follow(table.stream) as write:

        def write_to_disk(number):
            write(number)
            disk.note_sync(tmp_path / "checkpoint")  # the system may do so at any time

        with watching(tmp_path) as disk:
            assert list(table.add(whole_files({missing: 1}), write_to_disk, 1)) == [missing]
    assert not (tmp_path / "checkpoint/incoming").exists() and not disk.unsynced().matching("checkpoint/incoming")


def test_each_new_day_of_a_batch_is_synced_before_the_batch_counts_as_published(tmp_path):
    undated = [each.rename(tmp_path / each.name) for each in CollectedMember(tmp_path / "traces").store(0, 48)]
    pieces, out = whole_files({str(each): each.stat().st_size for each in undated}), tmp_path / "out"
    with (
        open_table(out, dict, print) as table,
        LocalEngine(split_bytes=1).follow(table.stream) as write,
        watching(out) as disk,
    ):
        table.add(pieces, write, len(pieces))
        assert len(table.places) == 2
    assert not disk.renaming_to("checkpoint/incoming/published").unsynced.matching("silver/batch=*")
