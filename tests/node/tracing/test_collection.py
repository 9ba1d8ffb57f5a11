"""Collecting the traces of a realm: each event once whatever is interrupted, rights, declines, and counted losses."""

import dataclasses
import errno
import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dep2p import CollectorTakenError, Node, NotInRealmError, Realm, TraceError, TraceSettings, TraceSharing
from dep2p.base.encoding.length_prefixed import encode_length_prefixed
from dep2p.base.seams import time
from dep2p.calls.trace_collector import collector, hour_keeper
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.protocols.traces.collection import trace_protocol
from dep2p.testing import MemoryNetwork
from dep2p.traces.files import read_events, scan_frames, trace_files
from dep2p.traces.hours import acknowledge, read_hours
from dep2p.traces.places import DirectoryPlace
from tests.node.pubsub.nodes import joined, until
from tests.node.realm.rights.certificates import certify

SMALL_FILES = TraceSettings(roll_bytes=4_096, clock_s=0)


class Fleet:
    """Nodes of one realm in memory that trace to ``root/own``, and a folder for their collector."""

    def __init__(self, root):
        self.own, self.folder = root / "own", root / "collected"
        self.network, self.realm, self.nodes = MemoryNetwork(), Realm.generate("team"), []

    @asynccontextmanager
    async def node(self, settings=SMALL_FILES, *, identity=None, realms=(), **sharing):
        host = self.network.host(identity) if identity else self.network.host()
        async with Node.open(
            self.realm,
            realms=realms,
            host=host,
            identity=host.identity,
            bootstrap=[addr for node in self.nodes for addr in node.listen_addrs()],
            trace_settings=settings,
            trace_sharing=TraceSharing(**{"directory": self.own} | sharing),
        ) as node:
            self.nodes.append(node)
            try:
                await until(lambda: all(each.membership(self.realm).member(node.peer_id) for each in self.nodes[:-1]))
                yield node
            finally:
                self.nodes.remove(node)

    @asynccontextmanager
    async def collecting(self, node, **options):
        """Yield each member's latest totals, by peer id."""
        totals = {}
        options["on_change"] = lambda now: totals.update({now.member.peer: now})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: node.tracer.collect(self.folder, **options))
            yield totals
            nursery.cancel_scope.cancel()

    def assert_each_event_once(self):
        written = lines(self.own)
        assert len(written) > 20
        assert lines(self.folder) == written


@pytest.fixture
def fleet(tmp_path):
    return Fleet(tmp_path)


def lines(directory):
    return sorted(str(event) for path in trace_files([directory]) for event in read_events(path))


def kinds(directory, node):
    events = (event for path in trace_files([directory]) for event in read_events(path))
    return [event["kind"] for event in events if event["node"] == node.peer_id]


async def chat(topic, seconds):
    for _ in range(seconds):
        for _ in range(40):
            await topic.publish(b"hello")
        await trio.sleep(1)


def states(members):
    return [member.state for member in members]


async def test_events_arrive_within_seconds_and_open_hours_never_change(fleet, autojump_clock):
    async with fleet.node(TraceSettings()) as ann, fleet.node(TraceSettings()) as bob:
        topic, _ = await joined([ann, bob])
        assert states(await ann.tracer.start_all(sample=0.99)) == ["tracing", "tracing"]
        assert bob.tracer.status().settings.sample == 0.99
        async with fleet.collecting(ann):
            await chat(topic, 1)
            await trio.sleep(6)
            assert "deliver" in kinds(fleet.folder, bob)
            assert not trace_files([fleet.own])  # they came from the files that still grow
            early = {path: path.read_bytes() for path in trace_files([fleet.folder])}
            await chat(topic, 10)
            assert states(await bob.tracer.stop_all()) == ["idle", "idle"]
            await trio.sleep(6)
    fleet.assert_each_event_once()
    assert early == {path: path.read_bytes() for path in early}
    assert not {"request", "stream"} & set(kinds(fleet.folder, bob))


@pytest.mark.long_except("saved", "damaged")
@pytest.mark.parametrize("positions", ["saved", "stale", "gone", "damaged"])
async def test_a_new_collector_continues_whatever_became_of_the_positions(fleet, positions, autojump_clock):
    saved = fleet.folder / "_collector/positions.json"
    async with fleet.node() as ann, fleet.node() as bob:
        topic, _ = await joined([ann, bob])
        async with fleet.collecting(ann, start=True, every_s=2):
            await chat(topic, 6)
            stale = saved.read_bytes()
            await chat(topic, 12)
        if positions == "gone":
            saved.unlink()
        elif positions != "saved":
            saved.write_bytes(stale if positions == "stale" else stale.replace(b"offset", b"offsex"))
        await chat(topic, 12)
        await ann.tracer.stop_all()
        before = len(lines(fleet.folder))
        totals = await bob.tracer.collect(fleet.folder, once=True)
    fleet.assert_each_event_once()
    assert sum(each.events for each in totals) == len(lines(fleet.folder)) - before
    assert {each.losses.events_missed + each.losses.runs_cut for each in totals} == {0}


async def test_a_member_that_restarts_with_an_earlier_clock_is_started_and_collected(fleet, autojump_clock):
    async with fleet.node() as ann, fleet.collecting(ann, start=True):
        async with fleet.node() as bob:
            await trio.sleep(30)
        assert kinds(fleet.folder, bob)[-1] == "node_stop"  # it has waited for the collector that was due
        async with fleet.node(identity=bob.identity) as bob:
            bob.tracer._wall = lambda: time.time() - 86_400
            await trio.sleep(30)
            assert states(await ann.tracer.stop_all()) == ["idle", "idle"]
            await trio.sleep(30)
            assert states(await ann.tracer.status_all()) == ["idle", "idle"]
    assert kinds(fleet.folder, bob).count("node_start") == 2
    fleet.assert_each_event_once()


async def test_a_collector_that_cannot_write_holds_up_no_node_and_catches_up(fleet, monkeypatch, autojump_clock):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with fleet.node() as ann, fleet.node() as bob:
        topic, _ = await joined([ann, bob])
        async with fleet.collecting(ann, start=True) as totals:
            await chat(topic, 3)
            with monkeypatch.context() as patch:
                patch.setattr(DirectoryPlace, "write", full)
                await chat(topic, 20)
                assert "No space left" in totals[bob.peer_id].member.detail
            assert bob.tracer.status().events > 800 and not bob.tracer.status().dropped
            await ann.tracer.stop_all()
            await trio.sleep(6)
        assert ann.counters()["traces_collector_writes_failed"] and shown_as("traces_collector_writes_failed")
    fleet.assert_each_event_once()


async def test_events_that_a_member_removed_too_early_are_counted_at_both_ends(fleet, autojump_clock):
    async with fleet.node() as ann, fleet.node(dataclasses.replace(SMALL_FILES, disk_bytes_max=12_288)) as bob:
        topic, _ = await joined([ann, bob])
        await ann.tracer.start_all()
        await chat(topic, 2)
        await ann.tracer.collect(fleet.folder, once=True)
        await chat(topic, 60)
        await ann.tracer.stop_all()
        _, of_bob = await ann.tracer.collect(fleet.folder, once=True)
        missed = bob.tracer.status().events - len(kinds(fleet.folder, bob))
        assert missed > 0 and of_bob.losses.events_missed == missed
        assert [node.counters()["traces_events_missed"] for node in (ann, bob)] == [missed, missed]
        assert shown_as("traces_events_missed")


async def test_a_run_that_is_gone_before_its_end_was_read_is_counted_once(fleet, autojump_clock):
    async with fleet.node() as ann:
        await ann.tracer.start_all()
        await trio.sleep(2)
        await ann.tracer.collect(fleet.folder, once=True)
        await ann.tracer.stop_all()
        await ann.tracer.collect(fleet.own.with_name("another"), once=True)  # the node has listed its files for this
        for path in trace_files([fleet.own]):
            path.unlink()
        for expected in (1, 0):
            (total,) = await ann.tracer.collect(fleet.folder, once=True)
            assert total.losses.runs_cut == expected


async def test_a_damaged_frame_is_left_out_and_a_torn_end_is_ignored(fleet, autojump_clock):
    async with fleet.node(TraceSettings()) as ann:
        await ann.tracer.start_all(snapshot_s=1)
        for _ in range(6):
            await ann.publish("news", b"one frame a second", on_no_peers="ok")
            await trio.sleep(1)
        await ann.tracer.stop_all()
        (path,) = trace_files([fleet.own])
        with path.open("rb") as file:
            start, end = scan_frames(file).whole[2]
        data = bytearray(path.read_bytes())
        data[end - 1] ^= 1
        path.write_bytes(data + data[start : end - 9])
        (total,) = await ann.tracer.collect(fleet.folder, once=True)
        assert (total.losses.frames_damaged, total.files) == (1, 2)
        assert total.losses.events_missed == ann.tracer.status().events - total.events > 0
    assert lines(fleet.folder) == lines(fleet.own)


async def test_each_member_that_does_not_take_part_says_why(fleet, tmp_path, autojump_clock):
    other = Realm.generate("other")
    async with (
        fleet.node(share="never") as ann,
        fleet.node(share="never") as private,
        fleet.node(realms=[other]) as in_two,
        fleet.node(realms=[other], share="always"),
        fleet.node(directory=None),
        fleet.node() as deaf,
    ):
        deaf.host.remove_stream_handler(trace_protocol(fleet.realm.realm_id))
        await private.tracer.start(tmp_path / "secret", SMALL_FILES)
        found = {each.peer: each for each in await ann.tracer.start_all()}
        in_order = [found[node.peer_id] for node in fleet.nodes]
        assert states(in_order) == ["tracing", "declined", "declined", "tracing", "failed", "unreachable"]
        assert "several realms" in found[in_two.peer_id].detail and not in_two.tracer.is_on
        await trio.sleep(3)
        await ann.tracer.stop_all()
        await ann.tracer.collect(fleet.folder, once=True)
        assert private.tracer.is_on and not kinds(fleet.folder, private) and kinds(fleet.folder, ann)


async def test_only_a_member_with_the_right_reaches_the_traces_of_others(fleet, autojump_clock):
    async with fleet.node() as ann, fleet.node() as bob:
        await bob.tracer.start(fleet.own, SMALL_FILES)
        await trio.sleep(2)
        certify(ann, "observe request stream metrics", at=[bob])
        _, refusal = await ann.tracer.stop_all()
        assert refusal.state == "denied" and refusal.detail.endswith("lacks the right trace") and bob.tracer.is_on
        await ann.tracer.collect(fleet.folder, once=True)
        assert not kinds(fleet.folder, bob)
        certify(ann, "trace", at=[bob])
        await ann.tracer.collect(fleet.folder, once=True)
        assert "node_start" in kinds(fleet.folder, bob)


async def test_a_traced_member_logs_who_asked(fleet, autojump_clock, caplog):
    caplog.set_level("INFO", "dep2p.tracing")
    async with fleet.node() as ann, fleet.node() as bob:
        async with fleet.collecting(ann, start=True, every_s=2):
            await trio.sleep(10)
        await ann.tracer.stop_all()
        certify(ann, "observe", at=[bob])
        await ann.tracer.start_all()
    lines = [each.message for each in caplog.records if getattr(each, "peer", None) == ann.peer_id]
    assert [line.removeprefix("a member ").removesuffix(" this node's trace") for line in lines] == [
        "started",
        "is collecting",
        "stopped",
        "without the right asked for",
    ]


async def test_a_member_is_read_no_faster_than_it_allows(fleet, autojump_clock):
    async with fleet.node() as ann, fleet.node(TraceSettings(), bytes_per_s=4_096) as bob:
        topic, _ = await joined([ann, bob])
        await ann.tracer.start_all()
        await chat(topic, 60)
        await ann.tracer.stop_all()
        began = trio.current_time()
        _, of_bob = await ann.tracer.collect(fleet.folder, once=True)
        assert trio.current_time() - began >= of_bob.size_bytes / 4_096 - 1.5 > 3
    fleet.assert_each_event_once()


async def test_a_place_that_cannot_be_used_is_refused(fleet, tmp_path, autojump_clock):
    (tmp_path / "file").touch()
    async with fleet.node() as ann:
        async with fleet.collecting(ann, start=True):
            await trio.sleep(2)
            with pytest.raises(CollectorTakenError):
                await ann.tracer.collect(fleet.folder, once=True)
        for place, text in ((fleet.own, "count twice"), (tmp_path / "file", "Not a directory"), ("gs://x", "s3://")):
            with pytest.raises(TraceError, match=text):
                await ann.tracer.collect(place, once=True)
        with pytest.raises(NotInRealmError):
            await ann.tracer.collect(tmp_path / "unmade", realm="other")
        with pytest.raises(ValueError, match="every_s"):
            await ann.tracer.collect(tmp_path / "unmade", every_s=0)
        with pytest.raises(TypeError, match="every_s"):
            await ann.tracer.collect(tmp_path / "unmade", every=1)
        assert not (tmp_path / "unmade").exists()
        (fleet.folder / "_collector/positions.json").write_text('{"version": 2, "oldest_reader": "9.0.0"}')
        with pytest.raises(TraceError, match="newer dep2p"):
            await ann.tracer.collect(fleet.folder, once=True)


async def test_old_pieces_are_removed_and_not_fetched_again(fleet, monkeypatch, autojump_clock):
    async with fleet.node() as ann:
        for ago_s in (3 * 86_400, 0):
            ann.tracer.log._wall = ann.tracer._wall = lambda ago_s=ago_s: time.time() - ago_s
            monkeypatch.setattr(hour_keeper, "time", SimpleNamespace(time=ann.tracer._wall))
            await ann.tracer.start_all()
            await ann.tracer.stop_all()
            await ann.tracer.collect(fleet.folder, once=True)
        old, new = trace_files([fleet.folder])
        old.with_name("notes.txt").touch()
        await ann.tracer.collect(fleet.folder, once=True, keep_s=86_400)
        await ann.tracer.collect(fleet.folder, once=True)
    assert trace_files([fleet.folder]) == [new] and old.with_name("notes.txt").exists()


async def test_a_running_collector_merges_once_a_stopped_pipeline_has_read(fleet, monkeypatch, autojump_clock):
    monkeypatch.setattr(collector, "_TIDY_S", 1)
    place = DirectoryPlace(fleet.folder)
    acknowledge(place, "a", 0, "report")
    async with fleet.node(TraceSettings()) as ann, fleet.node(TraceSettings()) as bob:
        topic, _ = await joined([ann, bob])
        async with fleet.collecting(ann, start=True, every_s=1, merge=True):
            await chat(topic, 8)
            await ann.tracer.stop_all()
            await trio.sleep(3)
            for days in (1, 4):
                clock = SimpleNamespace(time=lambda days=days: time.time() + days * 86_400)
                monkeypatch.setattr(hour_keeper, "time", clock)
                await trio.sleep(10)
            assert ann.counters()["traces_collector_writes_failed"] and len(trace_files([fleet.folder])) > 8
            acknowledge(place, "a", read_hours(place).mark, "report")
            await until(lambda: not read_hours(place).open)
    assert {len(list(hour.iterdir())) for hour in fleet.folder.glob("date=*/*")} <= {1, 2}
    fleet.assert_each_event_once()


async def test_a_member_cannot_choose_the_directory_of_a_trace(fleet, autojump_clock, tmp_path):
    chosen = dict.fromkeys(("directory", "dir", "path"), str(tmp_path / "chosen"))
    async with fleet.node() as ann, fleet.node() as bob:
        await trio.sleep(2)
        (protocol,) = (each for each in bob.host.handlers if "/trace/" in each)
        stream = await ann.host.connections(bob.peer_id)[0].open_stream(protocol)
        await stream.write(encode_length_prefixed(json.dumps({"op": "start", "settings": chosen, **chosen}).encode()))
        await stream.read()
        assert bob.tracer.is_on
    assert not (tmp_path / "chosen").exists()
