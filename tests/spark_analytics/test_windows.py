"""Any part of a long trace gives the same findings, and idle members raise no alarm."""

import pytest
import trio
import trio.testing

from dep2p import Verdict
from dep2p.spark_analytics.api import analyze, why
from dep2p.spark_analytics.dataframes import mesh_links
from tests.node.pubsub.nodes import pubsub_nodes
from tests.node.tracing.virtual_time import HOUR_S, start_traces
from tests.spark_analytics.edited import read_files, write_files


async def _scene(place):
    """Bob ignores the news that ann publishes at 90 s. Cat leaves `old` at -100 s. All freeze at 250 s."""
    async with pubsub_nodes(3) as nodes:
        ann, bob, cat = nodes
        for node, name in zip(nodes, ("ann", "bob", "cat"), strict=True):
            node.set_fields({"name": name})
        await start_traces(nodes, place, at_s=HOUR_S - 200, roll_s=70, clock_s=0, sample=0.999_999_9)
        (await bob.join("news")).add_validator(lambda message: Verdict.IGNORE)
        async with bob.subscribe("news"), cat.subscribe("news"), bob.subscribe("old"):
            async with cat.subscribe("old"):
                await trio.sleep(100)
            await trio.sleep(190)
            sent = [await ann.publish(topic, b"x") for topic in ["news"] * 5 + ["old"]]
            await trio.sleep(160)
            trio.lowlevel.current_clock().jump(12)
            await trio.sleep(5)
    return {"id": sent[0].id.hex(), "bob": bob.peer_id, "cat": cat.peer_id}


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    place = tmp_path_factory.mktemp("windows")
    return trio.run(_scene, place, clock=trio.testing.MockClock(autojump_threshold=0)) | {"place": place}


def _at_s(event):
    return event["t"] / 1e6 - HOUR_S


def _kept(scene, place, is_kept):
    files = {name: [e for e in events if is_kept(e, events)] for name, events in read_files(scene["place"]).items()}
    return write_files(place, {name: events for name, events in files.items() if events})


def _kinds(report):
    return sorted(item.kind for item in report.findings)


def _reliability(report):
    return {topic["topic"]: topic["reliability"] for topic in report.figures["topics"]}


def test_restated_events_are_no_changes_and_only_the_freeze_is_a_silence(scene):
    report = analyze(scene["place"])
    assert _kinds(report) == ["sampled", "silent", "silent", "silent", "undelivered"]
    silences_s = [item.evidence["silent_s"] for item in report.findings if item.kind == "silent"]
    assert all(12 <= round(each, 5) <= 13 for each in silences_s)  # a trace cuts each time to whole microseconds
    tables = report.analysis.tables
    assert tables["churn"]["grafts"].sum() == len(tables["mesh_sessions"]) == len(tables["subscriptions"]) == 4


WINDOWS = {
    "hour": lambda event, file: 0 <= _at_s(event) < 200,
    "file": lambda event, file: _at_s(file[0]) <= 90 < _at_s(file[-1]),
    "hole": lambda event, file: file[0]["seq"] == 0 or 0 <= _at_s(event) < 200,
}


@pytest.mark.long_except("hole")
@pytest.mark.parametrize("window", WINDOWS)
def test_a_window_has_the_names_subscribers_and_meshes(scene, tmp_path, window):
    report = analyze(_kept(scene, tmp_path, WINDOWS[window]))
    assert _reliability(report) == {"news": 0.5, "old": 1}
    assert _kinds(report) == ["gap"] * 3 * (window == "hole") + ["sampled", "undelivered"]
    tables = report.analysis.tables
    assert sorted(report.analysis.names.values()) == ["ann", "bob", "cat"]
    assert tables["mesh_sessions"].query("open")["topic"].tolist() == ["news", "news"]
    assert tables["degree"].query("topic == 'news'")["lowest"].iloc[-1] == 1
    assert tables["churn"][["grafts", "prunes"]].sum().tolist() == [4 * (window == "hole"), 0]
    assert why(scene["id"], tmp_path).tree[1].programs


def test_a_subscriber_that_writes_only_heartbeats_is_due_its_messages(scene, tmp_path):
    def is_kept(event, _file):
        return _at_s(event) > -1 and (event["node"] != scene["bob"] or event.get("reason") in ("idle", "restated"))

    files = read_files(_kept(scene, tmp_path, is_kept))
    for seq, event in enumerate((e for file in files.values() for e in file if e["node"] == scene["bob"]), 100):
        event["seq"] = seq
    assert _reliability(analyze(write_files(tmp_path, files))) == {"news": 0.5, "old": 0}


@pytest.mark.parametrize(("until_s", "is_behind"), [(200, False), (245, True)])
def test_an_idle_member_is_behind_only_when_its_heartbeat_is_overdue(scene, tmp_path, until_s, is_behind):
    def is_written(event, file):
        first_own = next(each for each in file if each.get("reason") != "restated")
        return max(_at_s(event), _at_s(first_own)) < (120 if event["node"] == scene["cat"] else until_s)

    place = _kept(scene, tmp_path, is_written)
    assert _kinds(analyze(place)) == ["behind"] * is_behind + ["sampled", "undelivered"]


def test_the_view_has_the_links_whose_grafts_have_expired(scene, tmp_path, spark, spark_engine):
    place = _kept(scene, tmp_path / "traces", WINDOWS["hour"])
    assert _reliability(analyze(place, silver=str(tmp_path / "silver"), engine=spark_engine))["news"] == 0.5
    links = mesh_links(spark, str(tmp_path / "silver")).select("topic", "node_name", "peer_name").collect()
    assert sorted(map(tuple, links)) == [("news", "bob", "cat"), ("news", "cat", "bob")]
