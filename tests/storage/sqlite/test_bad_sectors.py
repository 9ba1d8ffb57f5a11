"""A bad sector anywhere in a file with history costs only its messages, is reported, and stops nothing."""

import contextlib
from types import SimpleNamespace

import pytest

from dep2p.errors import StoreError
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.sqlite.backup import count_messages
from tests.storage.sqlite.bad_sectors_setup import ROWS, damaged_files, sound
from tests.storage.sqlite.blocks_setup import everything, opened

__all__ = ["sound"]
NEW = MessageRow(1, len(ROWS) + 1, bytes(29), b"new")


def read_past_damage(store, losses):
    found = everything(store)
    assert [row.seq for row in found] == [row.seq for row in ROWS]
    lost = [row for row, read in zip(ROWS, found, strict=True) if read != row]
    assert not any(found[row.seq - 1].meta for row in lost)
    assert len(lost) == sum(each.count or 0 for each in losses) <= 300
    return lost


def trim_all(store):
    store.commit(StoreBatch(trims={1: len(ROWS)}, appends=[NEW]))
    while store.tidy_in_s() == 0:
        store.tidy()
    assert everything(store) == [NEW]


@pytest.mark.parametrize("count", [6, pytest.param(999, marks=pytest.mark.long)])
@pytest.mark.parametrize("fill", ["zeros", "noise"])
@pytest.mark.parametrize("is_large", [False, True])
def test_readers_repair_and_retention_pass_a_bad_sector(sound, tmp_path, monkeypatch, fill, is_large, count):
    if is_large:
        monkeypatch.setattr("dep2p.storage.sqlite.file._QUICK_CHECK_BYTES_MAX", 0)
    for number, _ in enumerate(damaged_files(sound, tmp_path, fill, count)):
        with contextlib.closing(opened(tmp_path, losses := [])) as store:
            if (lost := read_past_damage(store, losses)) and number % 2:
                store.history.mend(1, lost, "auto")
                assert (everything(store), count_messages(store, 1)) == (ROWS, len(ROWS))
            store.history.save_index(1, {0: b"head"}, True)
            trim_all(store)


@pytest.mark.parametrize("count", [6, pytest.param(999, marks=pytest.mark.long)])
def test_readers_and_retention_need_no_room_for_a_second_file(sound, tmp_path, monkeypatch, count):
    no_room = SimpleNamespace(disk_usage=lambda _path: SimpleNamespace(free=0))
    monkeypatch.setattr("dep2p.storage.sqlite.salvage.shutil", no_room)
    monkeypatch.setattr("dep2p.storage.sqlite.file._QUICK_CHECK_BYTES_MAX", 0)
    stopped = 0
    for _ in damaged_files(sound, tmp_path, "zeros", count):
        losses = []
        try:
            with contextlib.closing(opened(tmp_path, losses)) as store:
                read_past_damage(store, losses)
                trim_all(store)
        except StoreError:
            stopped += 1
            assert any("MB free" in each.text for each in losses)
    assert stopped <= 4, "only the pages at the ends of the log, and SQLite's own, are needed to go on"


def test_a_file_whose_records_are_damaged_stays_as_it_is(sound, tmp_path):
    whole, vital = sound
    for page in vital:
        (tmp_path / "q").write_bytes(bad := whole[: (page - 1) * 8_192] + bytes(8_192) + whole[page * 8_192 :])
        with pytest.raises(StoreError, match="is damaged"):
            opened(tmp_path)
        assert (tmp_path / "q").read_bytes() == bad


def test_the_numbers_of_a_failed_commit_are_no_damage(tmp_path):
    with contextlib.closing(opened(tmp_path)) as store:
        for rows in (ROWS[:5], ROWS[5:9], ROWS[500:501], ROWS[900:903]):
            store.commit(StoreBatch(appends=rows))
        store.commit(StoreBatch(trims={1: 2}, gaps={1: [(7, 7)]}))
        assert [row.seq for row in everything(store)] == [3, 4, 5, 6, 8, 9, 501, 901, 902, 903]
