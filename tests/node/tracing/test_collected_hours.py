"""A collector merges and expires finished hours: each event stays once, for readers too, and nothing unread goes."""

import contextlib
import itertools
import json
import threading
from pathlib import Path

import anyio
import pytest
import zstandard

from dep2p import TraceError
from dep2p.calls.trace_collector import collector, folder, hour_keeper, merging, tidying
from dep2p.calls.trace_collector.hour_keeper import HourKeeper
from dep2p.protocols.traces.collection import RunPosition
from dep2p.traces.files import partition_of, read_events, trace_sizes
from dep2p.traces.hours import acknowledge, is_registered, read_hours
from dep2p.traces.merged import read_piece, without_merged
from dep2p.traces.places import DirectoryPlace, open_place
from tests.node.tracing.scripted_member import collect_answers, frame

HOUR_S, DAY_S, START_S = 3_600, 86_400, 1_800_000_000
FIRST_HOUR = partition_of(START_S * 10**6)
POSITIONS, LOG = "_collector/positions.json", "_collector/hours.json"


class Site:
    """A member, its collector's folder, and the collector's clock."""

    def __init__(self, where):
        self.place, self.now_s, self.sent, self._offset = open_place(where), START_S + 600, [], 0

    def time(self):
        return self.now_s

    async def collect(self, pieces=0, *, after_s=0, at_s=None, merge=True, **options):
        """Let time pass, and run a collector that gets new pieces with one event each."""
        self.now_s += after_s
        first = len(self.sent)
        for seq in range(first, first + pieces):
            self.sent.append((RunPosition(7, 0, self._offset), frame(seq, t=(at_s or self.now_s) * 10**6)))
            self._offset += len(self.sent[-1][1])
        await collect_answers(str(self.place), *self.sent[first:], merge=merge, **options)

    def sizes(self):
        return {name: size for name, size in sorted(self.place.sizes().items()) if name.startswith("date=")}

    def files(self):
        return [seqs_of(self.place.read(name)) for name in self.sizes()]

    def acknowledge(self, reader="a"):
        acknowledge(self.place, reader, read_hours(self.place).mark, f"report-{reader}")


def seqs_of(data):
    text = zstandard.ZstdDecompressor().stream_reader(data, read_across_frames=True).read()
    return [json.loads(line)["seq"] for line in text.splitlines()]


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    in_bucket = getattr(request, "param", "") == "bucket"
    made = Site(f"{request.getfixturevalue('bucket')}/traces" if in_bucket else tmp_path / "traces")
    monkeypatch.setattr(hour_keeper, "time", made)
    monkeypatch.setattr(tidying, "_NEXT_PAGE_S", 0)
    return made


IN_BUCKET = pytest.param("bucket", marks=[pytest.mark.real, pytest.mark.spark])
everywhere = pytest.mark.parametrize("site", ["directory", IN_BUCKET], indirect=True)


async def test_by_default_collected_files_never_change(site):
    await site.collect(3)
    before = site.sizes()
    for _ in range(3):
        site.now_s += DAY_S
        await collect_answers(str(site.place))
    assert len(before) == 3
    assert site.sizes() == before


@everywhere
async def test_a_finished_hour_is_merged_beside_a_reader_and_expires_without_a_rest(site):
    await site.collect(3)
    listed = site.sizes()
    await site.collect(2, after_s=HOUR_S)
    assert site.files() == [[0, 1, 2], [3], [4]]
    assert [seqs_of(read_piece(site.place, name)[:size]) for name, size in listed.items()] == [[0], [1], [2]]
    await site.collect(after_s=DAY_S, keep_s=DAY_S)
    assert site.files() == [[3, 4]]
    await site.collect(after_s=HOUR_S, keep_s=DAY_S)
    assert site.place.folders() == ["_collector"] and not read_hours(site.place).open


@pytest.mark.parametrize("site", [IN_BUCKET], indirect=True)
async def test_the_markers_that_release_0_3_left_in_a_bucket_expire(site):
    site.place.write(f"{FIRST_HOUR}/", b"")
    assert len(site.place.folders()) == 1
    await site.collect(after_s=2 * DAY_S, keep_s=DAY_S)
    assert site.place.folders() == ["_collector"]


async def test_a_local_reader_gets_what_it_listed_before_a_merge(site):
    await site.collect(3)
    listed = trace_sizes([site.place.root])
    await site.collect(after_s=HOUR_S)
    assert [event["seq"] for path, size in listed.items() for event in read_events(Path(path), None, size)] == [0, 1, 2]


@pytest.mark.spark
async def test_an_analysis_gets_what_it_listed_before_a_merge(site):
    pytest.importorskip("pyarrow")
    from dep2p.spark_analytics.engines.fetch import local_row

    await site.collect(3)
    listed = trace_sizes([site.place.root])
    await site.collect(after_s=HOUR_S)
    rows = [local_row(path, None, size) for path, size in listed.items()]
    assert [seqs_of(row["content"][0].as_py()) for row in rows] == [[0], [1], [2]]


@pytest.mark.parametrize("steps", range(8))
async def test_a_merge_that_is_interrupted_at_any_step_is_completed(site, monkeypatch, steps):
    await site.collect(4)
    count, write, remove = itertools.count(), DirectoryPlace.write, DirectoryPlace.remove

    def step(call, *arguments):
        if next(count) >= steps:
            raise OSError("the disk is gone")
        call(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(DirectoryPlace, "write", lambda *arguments: step(write, *arguments))
        patch.setattr(DirectoryPlace, "remove", lambda place, *names: [step(remove, place, name) for name in names])
        with contextlib.suppress(TraceError):
            await site.collect(after_s=HOUR_S)
    assert next(count) > steps
    assert seqs_of(b"".join(map(site.place.read, without_merged(site.sizes())))) == [0, 1, 2, 3]
    await site.collect()
    assert site.files() == [[0, 1, 2, 3]]


@pytest.mark.parametrize("known", [0, 2])
async def test_merged_pieces_are_not_stored_again_from_stale_positions(site, known):
    await site.collect(known)
    stale = site.place.read(POSITIONS)
    await site.collect(4 - known)
    await site.collect(after_s=HOUR_S)
    site.place.write(POSITIONS, stale)
    again = b"".join(data for _, data in site.sent[known:])
    await collect_answers(site.place.root, (site.sent[known][0], again + frame(4)))
    assert site.files() == [[0, 1, 2, 3], [4]]


async def test_a_merge_stops_at_a_damaged_piece_a_gap_and_the_size_limit(site, monkeypatch):
    await site.collect(10)
    sizes = site.sizes()
    names = list(sizes)
    monkeypatch.setattr(merging, "_MERGED_BYTES_MAX", 4 * max(sizes.values()))
    site.place.write(names[1], bytes(sizes[names[1]]))
    site.place.remove(names[4])
    await site.collect(after_s=HOUR_S)
    (site.place.root / names[1]).unlink()
    assert site.files() == [[0], [2, 3], [5, 6, 7, 8], [9]]


@pytest.mark.parametrize("ahead_s", [-3 * DAY_S, 400 * DAY_S])
async def test_retention_counts_from_arrival(site, ahead_s):
    await site.collect(2, at_s=START_S + ahead_s, keep_s=DAY_S)
    assert list(read_hours(site.place).open) == [partition_of((START_S + ahead_s) * 10**6)]
    await site.collect(after_s=DAY_S, keep_s=DAY_S)
    assert site.files() == [[0, 1]]
    await site.collect(after_s=HOUR_S, keep_s=DAY_S)
    assert site.files() == [] and not read_hours(site.place).untimely


async def test_only_what_every_pipeline_has_read_is_merged_or_removed(site, caplog):
    await site.collect(2)
    site.acknowledge("stopped")
    await site.collect(after_s=HOUR_S, keep_s=DAY_S)
    site.acknowledge("running")
    assert not caplog.messages
    await site.collect(after_s=2 * DAY_S, keep_s=DAY_S)
    (warning,) = caplog.messages
    assert site.files() == [[0], [1]] and "report-stopped" in warning
    site.place.remove(warning.partition(f"delete {site.place}/")[2].partition(" if ")[0])
    await site.collect(keep_s=DAY_S)
    assert site.files() == []


async def test_a_late_piece_must_be_read_although_its_hour_was_acknowledged(site):
    await site.collect(1)
    site.acknowledge()
    await site.collect(after_s=HOUR_S)
    site.acknowledge()
    await site.collect(1, at_s=START_S)
    await site.collect(after_s=DAY_S, keep_s=1)
    assert site.files() == [[0], [1]] and FIRST_HOUR in read_hours(site.place).open


async def test_a_piece_that_arrives_during_the_tidying_keeps_its_hour_open(site):
    hours = HourKeeper(site.place)
    with hours.storing(FIRST_HOUR):
        site.now_s += HOUR_S
        hours.seal()
        assert not hours.read_by({})
    hours.seal()
    state = hours.read_by({})[FIRST_HOUR]
    with hours.storing(FIRST_HOUR):
        assert hours.files_of(FIRST_HOUR, state) is None
    hours.close(FIRST_HOUR, state)
    assert FIRST_HOUR in read_hours(site.place).open


async def test_a_new_pipeline_replaces_that_of_its_directory_and_gets_the_closed_hours(site):
    await site.collect(1)
    await site.collect(after_s=HOUR_S)
    site.acknowledge("a")
    acknowledge(site.place, "b", 0, "report-a")
    await site.collect(after_s=DAY_S, keep_s=1)
    assert site.files() == [[0]] and not is_registered(site.place, "a")


@pytest.mark.parametrize("log", [None, b"{", b'{"mark": 1, "open": {"../x": {"arrived_s": 0}}}'])
async def test_a_folder_without_a_usable_log_is_taken_over(site, log):
    await site.collect(2, at_s=START_S - 3 * DAY_S)
    await site.collect(2)
    site.place.remove(LOG) if log is None else site.place.write(LOG, log)
    await site.collect(1, after_s=HOUR_S, keep_s=DAY_S)
    assert site.files() == [[2, 3], [4]]


class FrozenStore:
    """A place without a lock, like a bucket. From the write of a name with this prefix on, no write returns."""

    def __init__(self, place, prefix):
        self._place, self._prefix = place, prefix
        self.frozen, self.thawed = threading.Event(), threading.Event()

    def __getattr__(self, name):
        return getattr(self._place, name)

    def write(self, name, data):
        if name.startswith(self._prefix) or self.frozen.is_set():
            self.frozen.set()
            self.thawed.wait()
        self._place.write(name, data)


@pytest.mark.real
@pytest.mark.parametrize("answers", [False, True])
async def test_a_cancelled_collector_waits_for_a_slow_store_but_not_for_a_frozen_one(site, monkeypatch, answers):
    store = FrozenStore(site.place, "date=")
    monkeypatch.setattr(collector, "open_place", lambda place: store)
    monkeypatch.setattr(folder, "_CANCELLED_S", 1e6 if answers else 0)
    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(site.collect, 1)
            await anyio.to_thread.run_sync(store.frozen.wait)
            tasks.cancel_scope.cancel()
            if answers:
                store.thawed.set()
        assert site.files() == [[0]] * answers
        assert (b'"collector": ""' in site.place.read(POSITIONS)) == answers, "the next one waits for a rival"
    finally:
        store.thawed.set()


async def test_the_log_of_a_later_release_is_refused(site):
    site.place.write(LOG, b'{"version": 2, "oldest_reader": "9.0.0"}')
    with pytest.raises(TraceError, match="newer dep2p"):
        await site.collect(1)


async def test_a_restart_lists_no_more_in_an_old_folder(site, monkeypatch):
    listed, sizes, counts = [], DirectoryPlace.sizes, []
    monkeypatch.setattr(DirectoryPlace, "sizes", lambda place, below: listed.append(below) or sizes(place, below))
    for _ in range(12):
        listed.clear()
        await site.collect(2, after_s=DAY_S, keep_s=30 * DAY_S)
        counts.append((len(listed), len(site.place.read(LOG))))
    assert len(set(counts[1:])) == 1


@pytest.mark.spark
async def test_a_pipeline_gets_each_event_once_while_its_files_are_merged_and_expire(site, tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    from dep2p.spark_analytics.engines.local import LocalEngine
    from dep2p.spark_analytics.follow import FollowOptions, follow
    from dep2p.spark_analytics.job import ReportOptions

    def in_table():
        follow(LocalEngine(), [str(site.place)], tmp_path / "out", ReportOptions(), FollowOptions(once=True))
        files = map(parquet.ParquetFile, tmp_path.glob("out/silver/**/*.parquet"))
        return sorted(seq for file in files for seq in file.read(["seq"])["seq"].to_pylist())

    await site.collect(2)
    assert in_table() == [0, 1]
    await site.collect(2)
    await site.collect(2, after_s=3 * DAY_S, at_s=START_S - HOUR_S, keep_s=DAY_S)
    assert in_table() == list(range(6))
    await site.collect(1, after_s=HOUR_S, at_s=START_S + HOUR_S)
    assert [0, 1, 2, 3] in site.files() and in_table() == list(range(7))
    await site.collect(after_s=2 * DAY_S, keep_s=DAY_S)
    assert site.files() == [[6]]
