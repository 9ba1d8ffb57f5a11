"""A follower finds each byte of the traces once, wherever it lies, and lists little to do so."""

import contextlib
import errno
import os
import shutil
import sqlite3
from unittest.mock import Mock

import pytest

from dep2p.spark_analytics import listing
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.job import ReportOptions
from dep2p.traces.hours import HourLog, OpenHour, readers_of, write_hours
from dep2p.traces.places import open_place
from tests.spark_analytics.followed import CollectedMember, one_round, rounds, rows_in


@pytest.fixture
def ann(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "SWEEP_S", 1e12)
    return CollectedMember(tmp_path / "home/traces")


def _log(folder, mark, *pieces):
    hours = {str(path.parent.relative_to(folder)): OpenHour(0) for path in pieces}
    write_hours(open_place(folder), HourLog(mark=mark, open=hours))


def test_a_moved_folder_is_not_read_again_whatever_its_files_are_called(ann, tmp_path):
    _, *foreign, rest = ann.store(0, 1, 2, 3)
    more = rest.read_bytes()
    rest.unlink()
    foreign = [path.rename(path.with_name("trace.ndjson.zst")) for path in foreign]
    assert one_round(ann.folder, tmp_path / "home/out") == ann.written[:3]
    foreign[1].write_bytes(foreign[1].read_bytes() + more)
    moved = (tmp_path / "home").rename(tmp_path / "moved")
    shutil.copytree(moved / "traces/date=2020-01-01", moved / "traces/copy")
    assert one_round(moved / "traces", moved / "out") == ann.written


def test_a_piece_that_was_missing_is_taken_from_the_merged_file(ann, tmp_path):
    pieces = ann.store(0, 0, 0, 0)
    whole = b"".join(path.read_bytes() for path in pieces)
    pieces[1].unlink()
    pieces[3].unlink()
    assert one_round(ann.folder, tmp_path / "out") == ann.written[::2]
    pieces[0].write_bytes(whole)
    assert one_round(ann.folder, tmp_path / "out") == ann.written


def test_a_restart_lists_no_more_as_the_past_grows_and_finds_a_late_member(ann, tmp_path, monkeypatch):
    counts, bob = [], CollectedMember(ann.folder, "bob")
    for mark, days in enumerate((range(3), range(3, 9)), 1):
        _log(ann.folder, mark, *ann.store(*(24 * day + hour for day in days for hour in range(6))))
        one_round(ann.folder, tmp_path / "out", files_per_batch=99)
        _log(ann.folder, mark, *bob.store(40 + mark))
        with monkeypatch.context() as patch:
            patch.setattr(os, "scandir", scandir := Mock(wraps=os.scandir))
            assert one_round(ann.folder, tmp_path / "out") == ann.written + bob.written
        counts.append(sum(str(ann.folder) in str(call.args[0]) for call in scandir.call_args_list))
        assert [reader.mark for reader in readers_of(open_place(ann.folder)).values()] == [mark]
    assert counts[0] == counts[1] < 10


def test_the_sweep_finds_a_file_that_was_copied_into_an_old_hour_across_restarts(ann, tmp_path):
    ann.store(0, 1, 24, 25, 48)
    _log(ann.folder, 1)
    assert one_round(ann.folder, tmp_path / "out") == ann.written
    (bob := CollectedMember(ann.folder, "bob")).store(0, 26)
    assert [len(one_round(ann.folder, tmp_path / "out")) for _ in range(6)] == [5, 5, 5, 6, 6, 7]
    assert rows_in(tmp_path / "out/silver") == ann.written + bob.written


def test_a_running_follower_finds_new_hours_and_wrong_clocks_at_once(ann, tmp_path):
    behind, ahead = (CollectedMember(ann.folder, node) for node in ("behind", "early"))
    with contextlib.closing(rounds(ann.folder, tmp_path / "out", files_per_batch=99)) as running:
        for hours in ((0,), (1, 2, 3, 4), (4, 22, 23, 24)):
            for member, days in ((ann, 0), (behind, -400), (ahead, 20_000)):
                member.store(*(hour + 24 * (days + 400) for hour in hours))
            next(running)
            assert rows_in(tmp_path / "out/silver") == ann.written + behind.written + ahead.written


def test_nothing_is_acknowledged_before_it_is_committed(ann, tmp_path, monkeypatch):
    ann.store(0, 1, 2, 24)
    _log(ann.folder, 7)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):
        patch.setattr("dep2p.spark_analytics.engines.local.put_in_place", Mock(side_effect=OSError("full")))
        one_round(ann.folder, tmp_path / "out")
    assert [reader.mark for reader in readers_of(open_place(ann.folder)).values()] == [0]
    assert one_round(ann.folder, tmp_path / "out") == ann.written


def test_a_file_without_permission_waits_and_is_not_acknowledged(ann, tmp_path, monkeypatch):
    (_, barred), said = ann.store(0, 1), []
    _log(ann.folder, 7, barred)
    with monkeypatch.context() as patch:
        patch.setattr(os, "access", lambda path, mode: path != str(barred))
        assert one_round(ann.folder, tmp_path / "out", say=said.append) == ann.written[:1]
    assert [reader.mark for reader in readers_of(open_place(ann.folder)).values()] == [0] and str(barred) in said[0]
    assert one_round(ann.folder, tmp_path / "out") == ann.written


@pytest.mark.parametrize("kind", ["local", pytest.param("spark", marks=pytest.mark.long)])
def test_a_file_that_fails_after_it_was_listed_waits_and_is_not_acknowledged(ann, kind, tmp_path, monkeypatch, request):
    (away, *_), said, unread = ann.store(0, 1, 2, 3), [], listing.TraceListing.unread
    engine = request.getfixturevalue("spark_engine") if kind == "spark" else None
    _log(ann.folder, 7)
    running = rounds(ann.folder, tmp_path / "out", files_per_batch=9, engine=engine, say=said.append)
    with contextlib.closing(running):
        with monkeypatch.context() as patch:
            patch.setattr(listing.TraceListing, "unread", lambda self: (unread(self), away.rename(tmp_path / "x"))[0])
            next(running)
        marks = [reader.mark for reader in readers_of(open_place(ann.folder)).values()]
        assert rows_in(tmp_path / "out/silver") == ann.written[1:]
        (tmp_path / "x").rename(away)
        next(running)
    assert rows_in(tmp_path / "out/silver") == ann.written and marks == [0] and str(away) in said[0]


@pytest.mark.parametrize("name", ["trace-2020-01-01", "trace-20200101-120000", "part-1577836800000-0"])
def test_files_of_two_members_count_if_their_common_name_only_looks_like_a_members(ann, name, tmp_path):
    bob = CollectedMember(ann.folder / "bob", "bob")
    for path in (*ann.store(0), *bob.store(0)):
        path.rename(path.with_name(f"{name}.ndjson.zst"))
    assert one_round(ann.folder, tmp_path / "out") == ann.written + bob.written


def test_a_shorter_retention_frees_a_full_disk(ann, tmp_path, monkeypatch):
    ann.store(0, 24, 48)
    one_round(ann.folder, out := tmp_path / "out")
    ann.store(49)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: Mock(free=1 << 20))
    monkeypatch.setattr(LocalEngine, "_compact", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(OSError, match="full"):
        follow(LocalEngine(), [str(ann.folder)], out, ReportOptions(), FollowOptions(once=True, keep_days=1))
    assert rows_in(out / "silver") == ann.written[1:3]


@pytest.mark.real
@pytest.mark.long
def test_of_a_bucket_only_open_and_recent_hours_are_listed(ann, spark_engine, bucket, tmp_path, monkeypatch):
    store, bob = open_place(f"{bucket}/all/site"), CollectedMember(ann.folder, "bob")
    for mark, pieces in enumerate((ann.store(*range(1, 20)), bob.store(0)), 1):
        _log(ann.folder, mark, *pieces)
        for path in (*pieces, ann.folder / "_collector/hours.json"):
            store.write(str(path.relative_to(ann.folder)), path.read_bytes())
        monkeypatch.setattr(listing, "_is_trace", listed := Mock(wraps=listing._is_trace))
        rows = one_round(f"{bucket}/all", tmp_path / "out", engine=spark_engine, files_per_batch=99)
        assert [reader.mark for reader in readers_of(store).values()] == [mark]
    assert rows == ann.written + bob.written and listed.call_count <= 4


def test_retention_bounds_folder_and_ledger_and_expired_events_stay_away(ann, tmp_path):
    out, sizes = tmp_path / "out", []
    (out / "stream").mkdir(parents=True)
    (out / "stream/_wanted").touch()
    for days in (range(4), range(4, 9)):
        ann.store(*(24 * day + hour for day in days for hour in range(3)))
        assert one_round(ann.folder, out, keep_days=1, files_per_batch=9) == ann.written[-6:] == rows_in(out / "stream")
        with contextlib.closing(sqlite3.connect(out / "checkpoint/progress.sqlite")) as ledger:
            sizes.append((len(list(out.rglob("*"))), ledger.execute("SELECT count(*) FROM files").fetchone()))
    assert sizes[0] == sizes[1]
    assert one_round(ann.folder, out) == ann.written[-6:]


def test_a_damaged_ledger_is_named_and_its_remedy_works(ann, tmp_path):
    ann.store(0, 0)
    one_round(ann.folder, out := tmp_path / "out")
    (out / "checkpoint/progress.sqlite").write_bytes(b"no database" * 100)
    with pytest.raises(OSError, match=r"progress.sqlite is damaged.*remove it"):
        one_round(ann.folder, out)
    (out / "checkpoint/progress.sqlite").unlink()
    ann.store(0)
    assert one_round(ann.folder, out) == ann.written


@pytest.mark.long
@pytest.mark.parametrize("is_restored", [False, True])
def test_an_older_copy_of_a_pipeline_reads_what_the_original_has_acknowledged(ann, is_restored, tmp_path):
    _log(ann.folder, 1, *ann.store(0))
    one_round(ann.folder, out := tmp_path / "out")
    copy = shutil.copytree(out, tmp_path / "copy")
    _log(ann.folder, 2, *ann.store(1, 2, 3, 4, 24, 48))
    one_round(ann.folder, out)
    _log(ann.folder, 2)
    if is_restored:
        shutil.rmtree(out)
        copy = copy.rename(out)
    assert one_round(ann.folder, copy) == ann.written
    assert [reader.mark for reader in readers_of(open_place(ann.folder)).values()] == [2] * (1 if is_restored else 2)


@pytest.mark.real
@pytest.mark.long
def test_an_object_that_the_store_refuses_waits_and_the_query_goes_on(ann, spark_engine, bucket, tmp_path, monkeypatch):
    store, said, outage = open_place(bucket), [], tmp_path / "outage"
    pieces = ann.store(0, 0, 0)
    _log(ann.folder, 7, *pieces)
    for path in (*pieces, ann.folder / "_collector/hours.json"):
        store.write(str(path.relative_to(ann.folder)), path.read_bytes())
    refused = pieces[0].name

    def read_piece(place, name):
        if name.endswith(refused) and outage.exists():
            raise OSError("AWS Error SLOW_DOWN")
        return place.read(name)

    monkeypatch.setattr("dep2p.spark_analytics.engines.spark_input.read_piece", read_piece)
    outage.touch()
    running = rounds(bucket, tmp_path / "out", files_per_batch=9, engine=spark_engine, say=said.append)
    with contextlib.closing(running):
        next(running)
        assert rows_in(tmp_path / "out/silver") == ann.written[1:] and "SLOW_DOWN" in said[0]
        assert [reader.mark for reader in readers_of(store).values()] == [0]
        outage.unlink()
        next(running)
    assert rows_in(tmp_path / "out/silver") == ann.written
