"""A pipeline whose traces, Delta table or report are in a bucket: its requests, and a store that fails or is silent."""

import json
import os
import threading
import time
from types import SimpleNamespace

import pytest
from deltalake import DeltaTable

from dep2p.spark_analytics import follow as following
from dep2p.spark_analytics import listing, output
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions
from dep2p.spark_analytics.request import InputError
from dep2p.spark_analytics.table import compaction, delta, delta_feed
from dep2p.traces.places import open_place
from tests.spark_analytics.followed import CollectedMember

pytestmark = pytest.mark.real


@pytest.fixture
def ann(tmp_path):
    return CollectedMember(tmp_path / "traces")


@pytest.fixture
def follow(ann, tmp_path, monkeypatch):
    """Follow in virtual time, without reports. ``between(seconds)`` runs after each round, until it returns false."""
    clock, run_state = SimpleNamespace(now_s=0.0), SimpleNamespace(between=None)

    def sleep(seconds):
        clock.now_s += seconds
        if not run_state.between(clock.now_s):
            raise KeyboardInterrupt

    virtual = SimpleNamespace(
        monotonic=lambda: clock.now_s, sleep=sleep, time=lambda: 2e9 + clock.now_s, time_ns=time.time_ns
    )
    monkeypatch.setattr(following, "time", virtual)
    monkeypatch.setattr(listing, "time", virtual)
    monkeypatch.setattr(following, "report", lambda *_: None)

    def run(between=None, *, place=ann.folder, engine=None, **more):
        seen, run_state.between = SimpleNamespace(said=[], reports=[]), between
        options = following.FollowOptions(once=between is None, files_per_batch=1, **more)
        arguments = (
            engine or LocalEngine(),
            [str(place)],
            tmp_path / "out",
            ReportOptions(say=seen.said.append),
            options,
        )
        following.follow(*arguments, on_report=seen.reports.append)
        return seen

    return run


def streamed(url):
    """Return the rows that a streaming reader of a Delta table gets, and how many removals of data it meets."""
    place = open_place(url)
    entries = [name for name in place.sizes("_delta_log") if name.endswith(".json")]
    actions = [json.loads(line) for name in entries for line in place.read(name).splitlines()]
    added = [each["add"] for each in actions if each.get("add", {}).get("dataChange")]
    removed = [each for each in actions if each.get("remove", {}).get("dataChange")]
    return sum(json.loads(each["stats"])["numRecords"] for each in added), len(removed)


def test_a_round_whose_answer_was_lost_is_committed_once(ann, follow, bucket, store_front):
    ann.store(0)
    follow(delta=bucket)
    store_front.lose_next_commit_answer()
    ann.store(0)
    follow(delta=bucket)
    assert streamed(bucket) == (2, 0)


def test_a_stream_gets_each_row_once_although_a_user_takes_a_rounds_version(
    ann, follow, bucket, store_front, monkeypatch
):
    def overtake(request):
        if request.command == "PUT" and request.path.endswith(".parquet"):
            store_front.intercept = lambda request: None
            place = open_place(bucket)
            place.write(f"_delta_log/{len(place.sizes('_delta_log')):020}.json", b'{"commitInfo": {}}')

    monkeypatch.setattr(compaction, "FILES_MAX", 0)
    for _ in range(2):
        ann.store(0, 0, 0)
        store_front.intercept = overtake
        follow(delta=bucket)
    assert streamed(bucket) == (6, 0)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_reports_go_on_while_the_store_is_silent_and_the_table_then_catches_up(
    ann, follow, bucket, store_front, monkeypatch, is_restarted
):
    monkeypatch.setattr(compaction, "FILES_MAX", 0)
    monkeypatch.setattr(delta_feed, "_CLOSE_S", 0 if is_restarted else 300)
    ann.store(0)
    follow(delta=bucket)
    is_asked, answers = threading.Event(), threading.Event()

    def stay_silent(request):
        if request.command == "PUT":
            is_asked.set()
            answers.wait()
            return (403, "AccessDenied") if is_restarted else None

    def between(now_s):
        if now_s == 30:  # the commit of the start has ended, so that a merge can follow the next files
            join_commits()
            store_front.intercept = stay_silent
        if len(ann.written) < 10:
            return ann.store(0, 0, 0)
        assert is_asked.wait(300)
        if not is_restarted:
            answers.set()

    def join_commits():
        for thread in threading.enumerate():
            if thread.name == "dep2p-delta":
                thread.join()

    try:
        assert len(follow(between, delta=bucket).reports) == 4
    finally:
        answers.set()
    join_commits()
    if is_restarted:
        store_front.intercept = lambda request: None
        follow(delta=bucket)
    assert streamed(bucket) == (10, 0)


def test_a_refused_upload_is_tried_again_in_the_next_round(ann, follow, bucket, store_front):
    def refuse_once(request):
        if request.command == "PUT" and request.path.endswith(".parquet"):
            store_front.intercept = lambda request: None
            return 400, "IncompleteBody"

    ann.store(0)
    store_front.intercept = refuse_once
    said = follow(lambda _now_s: streamed(bucket) != (1, 0), delta=bucket).said
    assert len([each for each in said if "IncompleteBody" in each and each.endswith("will retry")]) == 1


def test_the_log_is_listed_whole_and_a_refused_vacuum_is_tried_only_once_an_hour(ann, bucket, store_front, monkeypatch):
    vacuums = []

    def refuse(*_, **__):
        vacuums.append(1)
        raise OSError("AccessDenied")

    files = {f"part=node/date=2026-01-01/{number}.parquet": str(ann.folder.parent / "file") for number in range(2)}
    delta.pq.write_table(delta.pa.table({"seq": [0]}), ann.folder.parent / "file")
    monkeypatch.setattr(DeltaTable, "vacuum", refuse)
    publisher = delta.DeltaPublisher(bucket, "pipeline")
    with pytest.raises(OSError, match="AccessDenied"):
        publisher.publish(dict(list(files.items())[:1]))
    store_front.requests.clear()
    publisher.publish(files)
    assert vacuums == [1]
    assert store_front.count("GET", "list-type", "_delta_log") == store_front.count("GET", "start-after") > 0


def test_a_run_from_cron_expires_the_log(ann, follow, tmp_path):
    for _ in range(3):
        ann.store(0)
        follow(delta=str(tmp_path / "delta"))
    DeltaTable(tmp_path / "delta").create_checkpoint()
    old = list((tmp_path / "delta/_delta_log").iterdir())
    for path in old:
        os.utime(path, (time.time() - 2 * 86_400,) * 2)
    ann.store(0)
    follow(delta=str(tmp_path / "delta"))
    assert sum(path.exists() for path in old if path.suffix == ".json") <= 1


def test_a_prefix_that_delta_would_cut_is_refused(ann, follow, bucket):
    ann.store(0)
    with pytest.raises(InputError, match="ignore #"):
        follow(delta=f"{bucket}/site#4")
    assert not open_place(bucket).sizes()


@pytest.mark.parametrize("every_s", [1, 3_600])
def test_an_idle_pipeline_lists_a_bucket_twice_a_minute(follow, bucket, spark_engine, every_s):
    rounds_s = []
    said = follow(
        lambda now_s: rounds_s.append(now_s) or len(rounds_s) < (30 if every_s == 1 else 3),
        place=f"{bucket}-misspelt",
        engine=spark_engine,
        report_every_s=every_s,
    ).said
    assert rounds_s[-1] - rounds_s[-2] == pytest.approx(30)
    assert any("no such bucket" in each for each in said)


def test_an_idle_pipeline_with_a_long_interval_looks_at_a_directory_every_two_seconds(ann, follow):
    ann.folder.mkdir()
    rounds_s = []
    follow(lambda now_s: rounds_s.append(now_s) or now_s < 6, report_every_s=3_600)
    assert rounds_s == [2, 4, 6]


def report_in(folder, **changed):
    (folder / "tables").mkdir(parents=True, exist_ok=True)
    names = "tables/a.parquet", "tables/b.parquet", output.SUMMARY, output.FINDINGS, output.METRICS, output.REPORT
    files = {name: changed.get(name.rpartition("/")[2].partition(".")[0], b"first") for name in names}
    for name, data in files.items():
        (folder / name).write_bytes(data)
    return files


def contents(place):
    return {name: place.read(name) for name in place.sizes()}


def test_only_changed_tables_are_uploaded_and_the_page_opens_in_a_browser(bucket, store_front, tmp_path):
    types = {}
    store_front.intercept = lambda request: types.update({request.path: request.headers["Content-Type"]})
    upload = output.ReportUpload(place := open_place(bucket))
    report_in(tmp_path)
    upload.send(tmp_path)
    files = report_in(tmp_path, b=b"second")
    upload.send(tmp_path)
    assert [store_front.count("PUT", name) for name in ("a.parquet", "b.parquet", "report.html")] == [1, 2, 2]
    assert [kind for path, kind in types.items() if path.endswith(".html")] == ["text/html; charset=utf-8"]
    assert contents(place) == files


@pytest.mark.parametrize("event", ["another report", "emptied", "write-only role"])
def test_each_upload_leaves_one_whole_report(bucket, store_front, tmp_path, event):
    upload, files = output.ReportUpload(place := open_place(bucket)), report_in(tmp_path / "ours")
    upload.send(tmp_path / "ours")
    if event == "another report":
        report_in(tmp_path / "theirs", a=b"other", summary=b"other")
        output.ReportUpload(place).send(tmp_path / "theirs")
    else:
        place.remove(*files)
    if event == "write-only role":
        store_front.intercept = lambda request: None if request.command == "PUT" else (403, "AccessDenied")
    upload.send(tmp_path / "ours")
    store_front.intercept = lambda request: None
    assert contents(place) == files
