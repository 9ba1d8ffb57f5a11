"""Commits, compaction, retention and migration, as crashes and other readers meet them."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import polars
import pyarrow.parquet as pq
import pytest

from dep2p.spark_analytics import dataframes, follow
from dep2p.spark_analytics.api import analyze, why
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.file_offsets import OffsetLedger
from dep2p.spark_analytics.job import ReportOptions
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table import compaction, files, readers
from dep2p.traces.files import trace_files
from tests.compatibility.conftest import tree_of
from tests.spark_analytics.days_trace import write_days
from tests.spark_analytics.edited import read_files, write_files
from tests.spark_analytics.followed import CollectedMember, one_round, rounds, rows_in
from tests.spark_analytics.table_changes_setup import _old_table

__all__ = ["tree_of"]


@pytest.fixture
def ann(tmp_path, monkeypatch):
    """A member whose table is compacted at every fourth split."""
    monkeypatch.setattr(compaction, "FILES_MAX", 0)
    monkeypatch.setattr(compaction, "FINISHED_FILES_MAX", 0)
    return CollectedMember(tmp_path / "traces")


@contextlib.contextmanager
def _crash_images(out, images):
    """Copy ``out`` before each change that leaves it in a new state: what ``kill -9`` would leave at that moment."""
    busy, last = threading.Lock(), [None]

    def watched(call, is_by_name):
        def step(*arguments, **options):
            if busy.acquire(blocking=False):
                names = sorted(str(path) for path in out.rglob("*") if "/." not in str(path.relative_to(out.parent)))
                if names != last[0] or not is_by_name:
                    images.append(shutil.copytree(out, out.with_name(f"crash{len(images)}")))
                last[0] = names if is_by_name else None
                busy.release()
            return call(*arguments, **options)

        return step

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "replace", "link", "unlink", "rmdir", "mkdir", "fsync"):
            patch.setattr(os, name, watched(getattr(os, name), True))
        patch.setattr(OffsetLedger, "save", watched(OffsetLedger.save, False))
        patch.setattr(files, "exchange", watched(files.exchange, False))
        yield


@pytest.mark.long_except("commit-linux")
@pytest.mark.parametrize("system", ["linux", pytest.param("plain", marks=pytest.mark.long)])
@pytest.mark.parametrize("change", ["commit", "compaction", "retention", "migration"])
def test_a_crash_at_any_step_loses_and_repeats_nothing(ann, change, system, tmp_path, monkeypatch):
    def no_link(source, target):
        raise PermissionError("this file system has no hard links")

    monkeypatch.setattr(files, "LISTING_S", 0)
    if system == "plain":
        monkeypatch.setattr(files, "exchange", lambda one, other: False)
        monkeypatch.setattr(os, "link", no_link)
    out, images, keep_days = tmp_path / "out", [], int(change == "retention")
    if change == "migration":
        _old_table(ann, out)
    else:
        one_round(ann.store(0)[0], out)
        readers.StreamFeed(out / "silver").open()
        for path in ann.store(*{"commit": (), "compaction": (0, 0, 0), "retention": (24, 48)}[change]):
            path.rename(ann.folder / path.name)
        with readers.reading(out / "silver"):
            one_round(ann.folder, out, files_per_batch=1 + keep_days)
        ann.store(*{"commit": (24,), "compaction": (), "retention": (72,)}[change])
        if keep_days:
            one_round(ann.folder, out)
    before, wanted = rows_in(out / "silver"), ann.written[2 * keep_days :]
    with _crash_images(out, images):
        assert one_round(ann.folder, out, keep_days=keep_days) == wanted
    assert len(images) > 5 and any(out.glob("silver/*/*/*/merged-*")) == (change in ("compaction", "migration"))
    for image in images:
        seen = rows_in(image / "silver")
        assert keep_days or all(map(rows_in, image.glob("silver/batch=*"))), image
        assert len(seen) == len({*seen}) and ({*seen} >= {*before} & {*wanted} or system == "plain"), image
        assert one_round(ann.folder, image, keep_days=keep_days) == wanted == rows_in(image / "stream"), image
        assert len(list(image.glob("silver/*/part=kept/*/*.kept"))) == keep_days, image


def _duckdb_counts(pattern):
    with duckdb.connect() as engine:
        return engine.execute("SELECT count(*), count(DISTINCT seq) FROM read_parquet(?)", [pattern]).fetchone()


def _polars_counts(pattern):
    return polars.scan_parquet(pattern).select(polars.len(), polars.col("seq").n_unique()).collect().row(0)


@pytest.mark.parametrize("is_locking", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("counts", [_duckdb_counts, _polars_counts])
def test_other_engines_never_count_wrongly_and_with_the_lock_never_fail(ann, counts, is_locking, tmp_path):
    table, ended, committed = tmp_path / "out/silver", threading.Event(), [1]

    def read():
        for reads in itertools.count(1):
            is_last, least, before = ended.wait(0.02), committed[0], list(table.rglob("*.parquet"))
            try:
                with readers.reading(table) if is_locking else contextlib.nullcontext():
                    rows, distinct = counts(f"{table}/**/*.parquet")
            except duckdb.IOException, FileNotFoundError:
                assert not is_locking and not all(map(Path.exists, before)), "only a merge may fail a read"
            else:
                assert least <= rows == distinct <= len(ann.written)
            if is_last:
                return reads

    ann.store(0)
    with contextlib.closing(rounds(ann.folder, table.parent)) as running, ThreadPoolExecutor(1) as thread:
        next(running)
        reader = thread.submit(read)
        try:
            for _ in range(int(os.environ.get("DEP2P_TEST_MESSAGES", "7"))):
                ann.store(0)
                next(running)
                committed[0] += 1
        finally:
            ended.set()
        assert reader.result()
        next(running)
    assert any(table.rglob("merged-*"))


@pytest.mark.long
def test_a_day_has_at_most_a_hundred_files_and_a_finished_one_few(tmp_path):
    ann, out = CollectedMember(tmp_path / "traces"), tmp_path / "out"
    ann.store(*[0] * 13, *[24] * 51)
    assert one_round(ann.folder, out) == ann.written
    assert len(list(out.rglob("*.parquet"))) == 2


def test_a_reader_with_the_lock_delays_merges_but_no_commit(ann, tmp_path, monkeypatch):
    out, said = tmp_path / "out", []
    one_round(ann.store(0)[0], out)
    ann.store(0, 0, 0)
    with readers.reading(out / "silver"):
        assert one_round(ann.folder, out, say=said.append) == ann.written
    assert not any(out.rglob("merged-*")) and "wait while a reader holds" in said[0]
    (snapshot,) = follow.committed_places(out)
    assert one_round(ann.folder, out) == rows_in(snapshot) and any(out.rglob("merged-*"))
    monkeypatch.setattr(readers, "SNAPSHOT_S", -60)
    one_round(ann.folder, out)
    assert not any(Path(snapshot).parent.iterdir())


def test_a_table_of_a_later_release_is_refused_and_left_alone(ann, tmp_path):
    one_round(ann.store(0)[0], out := tmp_path / "out")
    (out / "silver/.version").write_text('{"version": 2, "oldest_reader": "9.0.0"}')
    ann.store(0)
    before = {path: path.read_bytes() for path in files.files_in(out)}
    for use in (lambda: one_round(ann.folder, out), lambda: why("AA==", out), lambda: dataframes.events(None, out)):
        with pytest.raises(InputError, match=r"newer dep2p.*Install dep2p 9.0.0"):
            use()
    assert before == {path: path.read_bytes() for path in files.files_in(out)}


def _reported_events(ann, out):
    following = follow.FollowOptions(once=True)
    return follow.follow(LocalEngine(), [str(ann.folder)], out, ReportOptions(), following).figures["events"]


def test_a_damaged_file_of_the_table_is_named_and_its_remedy_works(ann, tmp_path):
    ann.store(0, 0, 0)
    one_round(ann.folder, out := tmp_path / "out")
    (damaged := max(out.glob("silver/**/*.parquet"), key=os.path.getmtime)).write_bytes(b"")
    with pytest.raises(OSError, match=rf"{damaged.name} is damaged.*remove it"):
        _reported_events(ann, out)
    damaged.unlink()
    assert _reported_events(ann, out) == 2


def test_hidden_files_in_the_table_are_not_read(ann, tmp_path):
    one_round(ann.store(0)[0], out := tmp_path / "out")
    (file,) = out.glob("silver/**/*.parquet")
    file.with_name(f"._{file.name}").write_bytes(b"extended attributes")
    ann.store(0)
    assert _reported_events(ann, out) == 2


def _follow_with(release, home, *options):
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
    words = ["-m", "dep2p", "trace", "analyze", home / "traces", "--out", home / "out", "--follow", "--once", *options]
    subprocess.run([sys.executable, *words], cwd=release, env=environ | {"PYTHONPATH": str(release)}, check=True)


@pytest.mark.real
@pytest.mark.long
def test_what_0_3_0_has_expired_stays_away_and_what_it_kept_stays(tree_of, tmp_path):
    traces, out = write_days(tmp_path / "traces", 5), tmp_path / "out"
    _follow_with(tree_of("0.3.0"), tmp_path, "--keep-days", "1")
    events = json.loads((out / "summary.json").read_text())["events"]
    assert len(rows_in(out / "silver")) > events
    made = follow.follow(LocalEngine(), [str(traces)], out, ReportOptions(), follow.FollowOptions(once=True))
    assert made.figures["events"] == events == len(rows_in(out / "silver"))
    assert [(topic["realm"], topic["expected"]) for topic in made.figures["topics"]] == [("red", 6)]


@pytest.mark.real
@pytest.mark.parametrize("releases", ["0.2.0", "0.3.0", "0.2.0+0.3.0"])
@pytest.mark.parametrize("name", ["local", "spark"])
@pytest.mark.long_except("local-0.2.0+0.3.0")
def test_a_table_that_releases_began_gets_one_layout_and_goes_on(releases, name, tree_of, tmp_path):
    trace = read_files(write_days(tmp_path / "made", 3))
    for event in itertools.chain(*trace.values()):  # 0.2.0 knew no realms
        event.pop("realm", None)
        if event.pop("member", None):
            event.update(kind="mesh", topic="chat", peers=[], name=None)
    waiting, home = trace_files([write_files(tmp_path / "all", trace)]), tmp_path / "home"
    (home / "traces").mkdir(parents=True)
    for tree in map(tree_of, releases.split("+")):
        shutil.copy(waiting.pop(), home / "traces")
        _follow_with(tree, home, "--engine", name)
    home = home.rename(tmp_path / "moved")
    for path in waiting:
        shutil.copy(path, home / "traces")
    out, whole = home / "out", analyze(home / "traces").figures
    assert not (out / "silver/.version").exists()
    made = follow.follow(LocalEngine(), [str(home / "traces")], out, ReportOptions(), follow.FollowOptions(once=True))
    assert made.figures == whole and follow.followed_by_spark(out) == (name == "spark")
    assert len({pq.read_schema(path) for path in out.glob("silver/**/*.parquet")}) == 1
    rows = f"read_parquet('{out}/silver/**/*.parquet', hive_partitioning=true)"
    counted = duckdb.sql(f"SELECT count(kind) FROM {rows} WHERE date = make_timestamp(t)::DATE").fetchall()
    assert counted == [(whole["events"],)]


@pytest.mark.long
def test_streams_and_dataframes_outlast_migration_and_compaction(ann, spark, tmp_path):
    out, seen = tmp_path / "out", {"old": [], "new": []}

    def streamed(name):
        stream = dataframes.events(spark, out, streaming=True).select("node", "seq").writeStream
        sink = stream.foreachBatch(lambda rows, _: seen[name].extend(map(tuple, rows.collect())))
        sink.option("checkpointLocation", str(tmp_path / name)).trigger(availableNow=True).start().awaitTermination()
        return sorted(seen[name])

    _old_table(ann, out)
    assert streamed("old") == ann.written
    ann.store(*[24] * 4, *[48] * 4)
    one_round(ann.folder, out)
    assert streamed("old") == ann.written
    held, count = dataframes.events(spark, out), len(ann.written)
    ann.store(*[48] * 4, *[72] * 4)
    one_round(ann.folder, out)
    assert streamed("old") == ann.written == streamed("new") and held.count() == count


@pytest.mark.long
def test_sparks_log_starts_afresh_while_a_pipeline_runs(ann, spark_engine, tmp_path, monkeypatch):
    monkeypatch.setattr(follow, "_STREAM_BATCHES_MAX", 1)

    def on_report(result):
        assert result.figures["events"] == len(ann.written)
        assert len(list(tmp_path.glob("out/checkpoint/spark/offsets/[0-9]*"))) == 1
        if len(ann.written) == 2:
            raise KeyboardInterrupt
        ann.store(0)

    ann.store(0)
    following = follow.FollowOptions(report_every_s=0)
    follow.follow(spark_engine, [str(ann.folder)], tmp_path / "out", ReportOptions(), following, on_report=on_report)
