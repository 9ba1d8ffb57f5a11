"""Reports made while nodes run: a trace that is behind, a mesh that is being built, files that grow or vanish."""

from pathlib import Path

import pytest
import zstandard

from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.job import ReportOptions
from dep2p.traces.files import read_events, trace_files
from tests.spark_analytics.app_trace import START_US
from tests.spark_analytics.edited import write_files

ROLL_S = 20
RING = ("ab", "bc", "cd", "de", "ef", "fa")


def fleet(links=RING, *, more=(), meshed_s=0.5):
    """Files, by node and number, of a minute in which a publishes twice a second, and all others get it."""
    events = list(more)
    nodes = sorted({*"".join(links)})
    for node in nodes:
        events += [(0, node, {"kind": "node_start"}), (0.1, node, {"kind": "join", "topic": "t"})]
    for number, link in enumerate(links):
        for node, peer in (link, link[::-1]):
            events.append((0.2, node, {"kind": "add_peer", "peer": peer}))
            events.append((meshed_s if number % 2 else 0.5, node, {"kind": "graft", "peer": peer, "topic": "t"}))
    for number in range(8, 120):
        message = {"msg": f"m{number}", "topic": "t"}
        events.append((number / 2, "a", {"kind": "publish", **message}))
        events += [(number / 2 + 0.01, node, {"kind": "deliver", "peer": "a", **message}) for node in nodes[1:]]
    files, counts = {}, dict.fromkeys(nodes, 0)
    for at_s, node, fields in sorted(events, key=lambda event: event[0]):
        event = {"v": 1, "node": node, "seq": counts[node], "t": START_US + round(at_s * 1e6), **fields}
        files.setdefault((node, int(at_s // ROLL_S)), []).append(event)
        counts[node] += 1
    return files


def written(place, files, *, without=""):
    """``without``: the files that are not there, such as ``b1 b2``."""
    kept = {key: events for key, events in files.items() if f"{key[0]}{key[1]}" not in without.split()}
    return write_files(place, {f"{node}-1-{number}.ndjson.zst": events for (node, number), events in kept.items()})


def alarms(report):
    return [(item.kind, item.subject) for item in report.findings if item.level != "note"]


@pytest.mark.parametrize(
    ("without", "note"),
    [("b1 b2 c1 c2 e2 f2", "behind"), ("b1 d1", "gap"), ("b0 c0 c1", "gap")],
    ids=["late files", "files missing in the middle", "oldest files removed"],
)
def test_nodes_are_judged_only_for_the_times_that_their_files_cover(tmp_path, without, note):
    report = analyze(written(tmp_path, fleet(), without=without))
    assert alarms(report) == [] and note in {item.kind for item in report.findings}
    (topic,), (mesh,) = report.figures["topics"], report.figures["mesh"]
    assert (topic["reliability"], mesh["one_way"], mesh["islands_most"]) == (1, 0, 1) and topic["expected"] > 200


def test_a_node_that_its_peers_lost_is_killed_although_its_file_seems_to_grow(tmp_path):
    lost = [(21, node, {"kind": "remove_peer", "peer": "c"}) for node in "bd"]
    written(tmp_path, fleet(more=lost), without="c1 c2 f2")
    (tmp_path / ".c-1-1.ndjson.zst").touch()
    assert alarms(analyze(tmp_path)) == [("killed", "c")]


def test_a_node_that_came_back_to_its_peers_is_behind(tmp_path):
    kinds = ((21, "remove_peer"), (22, "add_peer"))
    again = [(at_s, node, {"kind": kind, "peer": "c"}) for node in "bd" for at_s, kind in kinds]
    assert alarms(analyze(written(tmp_path, fleet(more=again), without="c1 c2"))) == []


@pytest.mark.parametrize(("meshed_s", "expected"), [(3.5, []), (30, [("partition", "t")])])
def test_a_mesh_that_is_being_built_is_no_partition_and_one_that_stays_apart_is(tmp_path, meshed_s, expected):
    assert alarms(analyze(written(tmp_path, fleet(meshed_s=meshed_s)))) == expected


def test_a_message_that_a_new_subscriber_misses_before_it_has_a_mesh_was_not_due(tmp_path):
    files = fleet()
    for event in files["b", 0]:
        if event["kind"] in ("join", "graft"):
            event["kind"] = "rtts"
    for number, change in enumerate(({"kind": "join"}, {"kind": "graft"}, {"kind": "rtts"}, {"kind": "rtts"})):
        files["b", 0][6 + 2 * number] |= change  # instead of the deliveries of seconds 4, 5, 6 and 7
    spread = analyze(written(tmp_path, files)).tables["spread"]
    assert sorted(spread.loc[spread["reached"] < spread["eligible"], "msg"]) == ["m12", "m14"]


@pytest.mark.long
def test_the_rest_of_a_file_that_was_being_copied_is_read_once(engine, tmp_path):
    traces = written(tmp_path / "traces", fleet(("ab",)))
    copied = traces / "b-1-1.ndjson.zst"
    lines = zstandard.decompress(copied.read_bytes()).splitlines(keepends=True)
    first, second = (zstandard.compress(b"".join(part)) for part in (lines[:15], lines[15:]))
    whole, cut = first + second, []
    for size in (len(first) - 5, len(first) + 5, len(whole)):
        copied.write_bytes(whole[:size])
        made = follow(engine, [str(traces)], tmp_path / "out", ReportOptions(), FollowOptions(once=True))
        cut.append(sum(item.kind == "cut" for item in made.findings))
    assert cut == [1, 1, 0] and made.findings == []
    assert made.figures == analyze(traces).figures


def test_files_behind_links_are_read_once_and_a_broken_link_is_named(tmp_path):
    real, traces = written(tmp_path / "disk", fleet(("ab",))), tmp_path / "traces"
    traces.mkdir()
    for name, target in (("mounted", real), ("again", real), ("loop", traces), ("c-1-0.ndjson.zst", Path("gone"))):
        (traces / name).symlink_to(target)
    report = analyze(traces)
    assert report.figures["events"] == sum(1 for path in trace_files([real]) for _ in read_events(path))
    assert [(item.kind, Path(item.subject).name) for item in report.findings] == [("unreadable", "c-1-0.ndjson.zst")]


def test_a_single_observer_of_an_idle_network_raises_no_alarm(tmp_path):
    events = [event for number in range(3) for event in fleet()["b", number]]
    idle = [event for event in events if not 10e6 < event["t"] - START_US < 30e6]
    report = analyze(written(tmp_path, {("b", 0): [event | {"seq": seq} for seq, event in enumerate(idle)]}))
    assert alarms(report) == [] and "silent" in {item.kind for item in report.findings}
    assert "One node saw" in report.html()


def test_a_dropped_rpc_is_an_alarm_only_if_it_held_a_message(tmp_path):
    for level, messages in (("note", []), ("bad", [{"msg": "m8", "topic": "t", "size": 1}])):
        dropped = (0.3, "a", {"kind": "drop_rpc", "peer": "b", "control_bytes": 10, "messages": messages})
        report = analyze(written(tmp_path / level, fleet(("ab",), more=[dropped])))
        assert [item.level for item in report.findings if item.kind == "dropped-rpcs"] == [level]
