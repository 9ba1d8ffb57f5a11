"""Traces of whole nodes: patterns, realms, slow subscribers, and `why` by the ids that programs are given."""

import itertools
import re

import pyarrow.dataset as dataset
import pytest
import trio
import trio.testing

from dep2p.base.topic_patterns import has_wildcard, matches
from dep2p.protocols.queues.names import message_id
from dep2p.spark_analytics.api import InputError, TraceSelection, analyze, why
from dep2p.spark_analytics.metrics.message_ids import parse_printed_id
from dep2p.spark_analytics.metrics.topics import pattern_regex
from tests.spark_analytics.edited import read_files, write_files
from tests.spark_analytics.message_fates_setup import _scene


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    base = tmp_path_factory.mktemp("fates")
    found = trio.run(_scene, base / "traces", clock=trio.testing.MockClock(autojump_threshold=0))
    return found | {"base": base, "report": analyze(base / "traces", silver=str(base / "silver"))}


def _figures(report, *names):
    return {topic["topic"]: tuple(topic[name] for name in names) for topic in report.figures["topics"]}


def test_realms_are_apart_a_pattern_is_due_its_topics_and_drops_are_losses(scene):
    assert _figures(scene["report"], "realm", "expected", "reliability", "dropped_by_subscribers") == {
        "chat (red)": ("red", 4, 1, 0),
        "chat (blue)": ("blue", 5, 0.4, 3),
        "sensors.7.temp": ("red", 3, 1, 0),
    }
    alarms = [(item.kind, item.subject) for item in scene["report"].findings if item.level != "note"]
    assert alarms == [("slow-subscriber", scene["bob"]), ("undelivered", "chat (blue)")]


def test_why_follows_a_publish_to_the_subscription_that_got_or_dropped_it(scene):
    silver, ids = scene["base"] / "silver", scene["ids"]
    story = why(ids["red", "sensors.7.temp"][0], silver)
    (program,) = story.tree[1].programs
    assert (story.due, story.lost) == (1, []) and program.startswith("given to #2 ")
    story = why(ids["blue", "chat"][0], silver)
    assert [(loss.node, loss.reason) for loss in story.lost] == [(scene["bob"], "slow-subscriber")]
    assert why(ids["blue", "chat"][-1], silver).tree[1].programs[0].endswith("before the program read the message")


def test_why_takes_the_id_of_a_reliable_message_as_the_outbox_shortens_it(scene):
    peer, _, number = scene["receipt"].rpartition(":")
    story = why(f"{peer[:8]}…{peer[-4:]}:{number}", scene["base"] / "silver")
    assert [step.state for step in story.steps] == ["created", "sending", "received", "acknowledged"]
    with pytest.raises(InputError, match="no message"):
        why(f"{scene['bob']}:{number}", scene["base"] / "silver")


def test_why_takes_the_id_of_a_queued_message(tmp_path):
    queued = {"v": 1, "node": "a", "kind": "queue", "namespace": "", "queue": "jobs", "position": 7, "t": 10**15}
    events = [
        {"seq": 0, "msg": "this", "partition": 3, "state": "published"},
        {"seq": 1, "msg": "other", "partition": 4, "state": "published"},
        {"seq": 2, "msg": "this", "partition": 3, "state": "handed_out", "channel": "c", "consumer": "w", "attempt": 1},
    ]
    story = why(message_id(3, 7), write_files(tmp_path, {"a-1-0.ndjson.zst": [queued | each for each in events]}))
    assert [step.text for step in story.steps] == [
        "stored in the queue jobs",
        "channel c: handed to consumer w, attempt 1",
    ]
    assert parse_printed_id(f" [{message_id(3, 7)}] ") == parse_printed_id(message_id(3, 7))


def test_losses_at_a_pattern_repeats_and_nodes_without_realms(scene, tmp_path):
    files = read_files(scene["base"] / "traces")
    (at_ann,) = (events for events in files.values() if events[0]["node"] == scene["ann"])
    first, second, third = (e for e in at_ann if e["kind"] == "deliver" and e["topic"] == "sensors.7.temp")
    second["msg"] = third["msg"] = first["msg"]
    for event in at_ann:  # as a node of 0.2.0 writes them
        event.pop("realm", None)
    report = analyze(write_files(tmp_path, files), selection=TraceSelection(topics=["sensors.*.temp"]))
    assert _figures(report, "reliability", "repeated_deliveries") == {"sensors.7.temp": (0.333333, 1)}
    assert "repeated" in {item.kind for item in report.findings}
    assert any("the realms of chat" in text for text in report.figures["input"]["unknown"])


def test_the_page_starts_with_the_answer_names_members_and_has_no_empty_card(scene):
    page = scene["report"].html()
    answer = page.partition('<p class="answer is-past">')[2].partition("</p>")[0]
    assert "3 of 12 deliveries are missing" in answer and "at &lt;bob&gt; dropped 3" in answer and "<bob>" not in page
    assert "</p></figure>" not in page and "Rejected" not in page
    assert len(re.findall(r'<line class="mark" x1="([\d.]+)"', page)) > 3
    assert len(set(re.findall(r'<line class="mark" x1="([\d.]+)"', page))) == 1, "all plots have one axis of time"
    assert analyze(scene["base"] / "traces", selection=TraceSelection(nodes=["<bob>"])).analysis.selected_nodes == [
        scene["bob"]
    ]


def test_any_reader_of_parquet_finds_kinds_ids_and_realms(scene):
    silver = dataset.dataset(scene["base"] / "silver", partitioning="hive")
    rows = silver.to_table(columns=["msg", "realm"], filter=dataset.field("kind") == "deliver")
    assert (len(rows), len(rows["msg"].drop_null().unique()), len(rows["realm"].drop_null().unique())) == (12, 12, 2)


def test_patterns_match_as_they_do_in_the_router():
    names = [".".join(each) for n in (1, 2, 3) for each in itertools.product(("a", "", "a*", "*", ">"), repeat=n)]
    for pattern in (name for name in names if ">" not in name.split(".")[:-1]):
        regex = pattern_regex(pattern)
        assert (regex is not None) == has_wildcard(pattern)
        for topic in names if regex else ():
            assert bool(re.fullmatch(regex, topic)) == matches(pattern, topic), (pattern, topic)
