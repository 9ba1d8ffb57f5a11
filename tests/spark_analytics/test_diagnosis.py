"""A report names the program or the member that is at fault, and no healthy one."""

import pytest

from dep2p.spark_analytics.api import analyze
from dep2p.traces import schema
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.planted_faults import FAULTS, HEALTHY, HEALTHY_SEEDS, NOT_NAMED, SEEDS, judge, traces_of
from tests.spark_analytics.planted_realm import FAR_SIDE, FAULT_S, PARTITION_S


class Trace:
    """The events of nodes that run from second 0 to ``end_s``."""

    def __init__(self, nodes, end_s=200):
        self.events = {node: [] for node in nodes}
        for node in nodes:
            for at_s in range(0, end_s + 1, 5):
                self.add(schema.RttsEvent, node, at_s, [])

    def add(self, kind, node, at_s, *fields, **named):
        self.events[node].append(kind(1, node, 0, START_US + round(at_s * 1e6), *fields, **named))

    def findings(self, folder, *kinds):
        for node, events in self.events.items():
            write_node(folder, node, events, start_us=START_US)
        self.report = analyze(folder)
        return [each for each in self.report.findings if each.kind in kinds]

    def send(self, receiver, at_s, ended_s=None, *, end="acknowledged", sender="a", topic=None):
        message, about = f"{receiver} {at_s} {topic}".encode(), {"topic": topic, "name": None if topic else "jobs"}
        for state, when_s in (("created", at_s), ("sending", at_s), (end, ended_s)):
            if when_s is not None and when_s <= 200:
                self.add(schema.DeliveryEvent, sender, when_s, message, receiver, state, **about)

    def publish(self, publisher, topic, rejecting, accepting):
        for at_s in range(10, 15):
            message = f"{publisher} {topic} {at_s}".encode()
            self.add(schema.PublishEvent, publisher, at_s, message, topic)
            for node in rejecting:
                self.add(schema.RejectEvent, node, at_s + 0.01, message, topic, publisher, "validation failed")
            for node in accepting:
                self.add(schema.DeliverEvent, node, at_s + 0.01, message, topic, publisher)

    def call(self, caller, servers, name, outcome, count=20):
        for server in servers:
            for at_s in range(count):
                self.add(schema.RequestEvent, caller, at_s, server, name, "out", outcome, 1_000)


def test_only_a_running_receiver_that_has_stopped_or_falls_behind_is_named(tmp_path):
    named = {"hung": "bad", "expiring": "bad", "one topic hung": "bad", "too slow": "look"}
    trace = Trace(["a", "b", *named, "healthy", "burst", "long jobs", "first job", "unreachable", "just back", "woke"])
    trace.events |= Trace(["asleep"], end_s=20).events
    for at_s in range(0, 200, 4):
        for receiver in ("hung", "asleep", "untraced", "unreachable", "just back", "woke"):
            trace.send(receiver, at_s, at_s + 0.1 if at_s < 10 else None)
        trace.send("healthy", at_s, at_s + 0.1)
        trace.send("too slow", at_s, 2 * at_s + 0.1)
        trace.send("burst", at_s / 100, 2 * at_s + 0.1)
        trace.send("burst", at_s / 100, 2 * at_s + 0.1, topic="backlog")
        for receiver in ("one topic hung", "burst"):
            trace.send(receiver, at_s, at_s + 0.1, topic="fine")
        trace.send("one topic hung", at_s, None, topic="stuck")
    trace.send("expiring", 10, 110, end="expired")
    trace.send("long jobs", 0, 90, topic="video")
    trace.send("long jobs", 95, None, topic="video")
    trace.send("first job", 0, None, topic="render")
    for receiver in ("unreachable", "just back"):
        trace.add(schema.RemovePeerEvent, "a", 40, receiver)
    trace.add(schema.AddPeerEvent, "a", 0, "b")
    trace.add(schema.AddPeerEvent, "a", 190, "just back")
    trace.add(schema.DepthsEvent, "woke", 190, [], reason=schema.STALLED, duration_us=170_000_000)
    found = {each.subject: each for each in trace.findings(tmp_path, "unacknowledged")}
    assert {receiver: each.level for receiver, each in found.items()} == named
    assert "47 reliable messages for handler jobs" in found["hung"].text
    assert found["expiring"].evidence == {"waiting": 0, "senders": 1, "lost": 1}
    page = trace.report.html()
    assert 'class="answer is-bad"><b>Wrong now:' in page and "Reliable messages are not being acknowledged." in page


def test_what_a_senders_ended_run_left_unfinished_is_not_held_against_the_receiver(tmp_path):
    trace, later = Trace("ab"), Trace("a")
    trace.events["a"] = Trace("a", end_s=20).events["a"]
    trace.send("b", 5, 5.1)
    trace.send("b", 20)
    write_node(tmp_path, "a", [each for each in later.events["a"] if each.t > START_US + 25e6])
    assert trace.findings(tmp_path, "unacknowledged") == []


def test_rejects_count_against_whoever_disagrees_with_the_others(tmp_path):
    trace = Trace(["a", "b", "junk", "c", "d", "wrong", "wrong too"])
    trace.publish("a", "rollout", ["wrong", "wrong too"], "bc")
    trace.publish("junk", "news", "cd", "")
    trace.publish("a", "news", "", "cd")
    trace.publish("a", "no witness", "c", "")
    trace.publish("a", "most reject", "bcd", ["junk"])
    for publisher in "ab":
        trace.publish(publisher, "all are rejected", "cd", "")
    for rater in ("wrong", "wrong too"):
        trace.add(schema.ScoresEvent, rater, 20, [schema.PeerScore("a", -50.0)])
    trace.add(schema.GraftEvent, "c", 1, "junk", "news")
    found = trace.findings(tmp_path, "rejecting", "disputed", "misbehaving", "eclipse", "low-score")
    assert {(each.kind, each.subject) for each in found} == {
        *(("rejecting", node) for node in ("wrong", "wrong too")),
        *(("disputed", topic) for topic in ("no witness", "most reject", "all are rejected")),
        ("misbehaving", "junk"),
    }


def test_gossip_that_a_stalled_link_has_held_back_is_no_flood(tmp_path):
    trace, ihave = Trace("a"), [schema.IHaveRef("t", 1)]
    for at_s in range(100):
        trace.add(schema.RecvRpcEvent, "a", 53 if 30 <= at_s < 53 else at_s, "stalled", ihave=ihave)
        for _ in range(30):
            trace.add(schema.RecvRpcEvent, "a", at_s, "flooding", ihave=ihave)
    assert [each.evidence["peers"] for each in trace.findings(tmp_path, "ihave-flood")] == [["flooding"]]


def test_a_peer_that_falls_silent_until_its_links_close_withholds_nothing(tmp_path):
    trace = Trace("ab")
    for at_s in range(1, 200):
        trace.add(schema.PublishEvent, "a", at_s, b"%d" % at_s, "t")
    for peer, until_s in (("lost power", 50), ("just paused", 180), ("withholding", 50)):
        trace.add(schema.DuplicateEvent, "b", until_s, b"%d" % until_s, "t", peer)
        for node in "ab":
            trace.add(schema.GraftEvent, node, 0, peer, "t")
    for node in "ab":
        trace.add(schema.RemovePeerEvent, node, 75, "lost power")
    assert [each.evidence["peers"] for each in trace.findings(tmp_path, "withholding")] == [["withholding"]]


def test_promises_that_a_slow_link_has_broken_count_against_nobody(tmp_path):
    trace = Trace(["a", "near", "far"])
    for at_s in range(10, 15):
        message = b"%d" % at_s
        trace.add(schema.PublishEvent, "a", at_s, message, "t")
        for node, peer, delay_s in (("near", "liar", 0.1), ("far", "honest", 3)):
            trace.add(schema.SendRpcEvent, node, at_s, peer, iwant=[message])
            trace.add(schema.DeliverEvent, node, at_s + delay_s, message, "t", "a")
    trace.add(schema.ClockEvent, "a", 0, "far", 0, 1_000)  # or else the delay would pass for a wrong clock
    assert [each.evidence["peers"] for each in trace.findings(tmp_path, "broken-promises")] == [["liar"]]


def test_failing_requests_are_about_the_caller_the_server_or_the_service(tmp_path):
    trace = Trace(["healthy", "flooder", "misspeller", "far", "patient"])
    trace.call("healthy", "xyz", "price", "ok")
    trace.call("flooder", "xyz", "price", "rate_limited")
    trace.call("misspeller", "xyz", "prcie", "no_handler")
    trace.call("far", "xyz", "price", "timeout")
    trace.call("patient", ["bad"], "stock", "handler_failed")
    trace.call("patient", "uv", "stock", "ok")
    trace.call("patient", "pq", "search", "timeout")
    for caller in ("healthy", "patient"):
        trace.call(caller, "r", "quota", "rate_limited")
    found = trace.findings(tmp_path, "failing-requests")
    assert {each.subject: each.text.replace(" since 2020-01-01 00:00:00.0", "") for each in found} == {
        "flooder": "60 of 60 requests from flooder failed: 60 for price with an exceeded rate limit at 3 members",
        "misspeller": "60 of 60 requests from misspeller failed: 60 for prcie with a missing handler at 3 members",
        "far": "60 of 60 requests from far failed: 60 for price with a timeout at 3 members",
        "bad": "20 of 20 requests to bad failed: 20 for stock with an error of the handler, 20 of them from patient",
        "quota": "40 of 40 requests for quota failed: 40 with an exceeded rate limit at r, 20 of them from healthy",
        "search": "40 of 40 requests for search failed: 40 with a timeout at 2 members, 40 of them from patient",
    }


def test_the_timeouts_of_one_caller_blame_no_server_that_answers_the_others(tmp_path):
    trace = Trace(["near", "far"])
    trace.call("near", "x", "price", "ok")
    trace.call("far", "x", "price", "timeout")
    assert [each.subject for each in trace.findings(tmp_path, "failing-requests")] == ["far"]


def test_a_slow_callers_queries_for_its_waiting_requests_blame_no_server(tmp_path):
    trace = Trace(["near", "far"])
    trace.call("near", "x", "price", "ok")
    trace.call("far", "x", "$dep2p/waiting", "timeout")
    assert trace.findings(tmp_path, "failing-requests") == []


def test_a_stopping_capture_that_refuses_its_readers_polls_is_not_blamed(tmp_path):
    trace = Trace(["reader"])
    trace.call("reader", "x", "$dep2p/history", "overloaded")
    trace.call("reader", "y", "price", "overloaded")
    assert [each.subject for each in trace.findings(tmp_path, "failing-requests")] == ["y"]


def test_a_partition_has_its_sides_and_begins_with_its_first_loss(tmp_path):
    trace = Trace("abcde", end_s=100)
    for node in "abcde":
        trace.add(schema.JoinEvent, node, 0, "t")
    for link in ("ab", "bc", "cd", "de"):
        for node, peer in (link, link[::-1]):
            trace.add(schema.GraftEvent, node, 0, peer, "t")
    for node, peer in ("cd", "dc"):
        trace.add(schema.RemovePeerEvent, node, 45, peer)
        trace.add(schema.GraftEvent, node, 65.5, peer, "t")
    for at_s in range(8, 90, 3):  # most steps of the report have no message
        trace.add(schema.PublishEvent, "a", at_s, b"%d" % at_s, "t")
        for node in "bc" if 20 <= at_s < 65 else "bcde":
            trace.add(schema.DeliverEvent, node, at_s + 0.01, b"%d" % at_s, "t", "a")
    (found,) = trace.findings(tmp_path, "partition")
    assert (found.at_us, found.evidence["seconds"], found.evidence["lost"]) == (START_US + 20_000_000, 45, 30)
    assert found.evidence["sides"] == [["d", "e"], ["a", "b", "c"]] and "(d, e | a, b, c)" in found.text


@pytest.mark.parametrize("unrelated_loss_s", [None, 238])
def test_a_partition_in_a_long_trace_ends_with_its_last_loss(tmp_path, unrelated_loss_s):
    trace = Trace("abcd", end_s=2_700)
    for node in "abcd":
        trace.add(schema.JoinEvent, node, 0, "t")
    for link in ("ab", "bc", "cd"):
        for node, peer in (link, link[::-1]):
            trace.add(schema.GraftEvent, node, 0, peer, "t")
    for node, peer in ("bc", "cb"):
        trace.add(schema.RemovePeerEvent, node, 190, peer)
        trace.add(schema.GraftEvent, node, 229, peer, "t")
    for at_s in range(100, 300, 2):
        trace.add(schema.PublishEvent, "a", at_s, b"%d" % at_s, "t")
        for node in "b" if 182 <= at_s < 229 else "bc" if at_s == unrelated_loss_s else "bcd":
            trace.add(schema.DeliverEvent, node, at_s + 0.01, b"%d" % at_s, "t", "a")
    (found,) = trace.findings(tmp_path, "partition")
    assert trace.report.analysis.bucket_us == 30_000_000
    assert (found.at_us, found.evidence["seconds"]) == (START_US + 182_000_000, 46)


def test_a_durable_reader_is_named_as_the_reason_why_delivery_is_unknown(tmp_path):
    trace = Trace("ab", end_s=30)
    trace.add(schema.ReaderEvent, "b", 1, "orders.>", "#1 audit", "open", side="history")
    for topic in ("orders.placed", "unread"):
        trace.publish("a", topic, "", "")
    found = {each.subject: each.text for each in trace.findings(tmp_path, "delivery-unknown")}
    assert "durable reader" in found["orders.placed"] and "traces of a publisher" not in found["orders.placed"]
    assert "traces of a publisher" in found["unread"]
    assert "No warning, and 2 notes below." in trace.report.html()


# Faults among whole nodes


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_named_and_no_healthy_member_is_blamed(tmp_path, name, seed):
    report = analyze(traces_of(name, seed, tmp_path))
    verdict = judge(FAULTS[name], report)
    assert not verdict.blamed, report.findings
    assert verdict.outcome == "right" or name in NOT_NAMED, report.findings
    if name == "partition":
        found = next(each for each in report.findings if each.kind == "partition")
        assert len(found.evidence["sides"][0]) == len(FAR_SIDE)
        assert (found.at_us - report.analysis.first_t) / 1e6 == pytest.approx(FAULT_S, abs=3)
        assert found.evidence["seconds"] == pytest.approx(PARTITION_S, abs=8)


def test_a_restart_excuses_a_short_low_score_and_no_lasting_one(tmp_path):
    low_until_s = {"restarted": 140, "restarted and bad": 600, "bad": 140}
    trace = Trace(["judge", "bad"], end_s=600)
    for at_s in range(0, 600, 5):
        scores = [schema.PeerScore(peer, -10.0 * (100 <= at_s < until_s)) for peer, until_s in low_until_s.items()]
        trace.add(schema.ScoresEvent, "judge", at_s, scores)
    for node in ("restarted", "restarted and bad"):
        for first_s, last_s in ((0, 95), (100, 600)):
            beats = [schema.RttsEvent(1, node, 0, START_US + at_s * 10**6, []) for at_s in range(first_s, last_s, 5)]
            write_node(tmp_path, node, beats, start_us=START_US + first_s * 10**6)
    assert {each.subject for each in trace.findings(tmp_path, "low-score")} == {"restarted and bad", "bad"}


@pytest.mark.long
def test_a_rolling_restart_gives_no_member_a_low_score(tmp_path, spark_engine):
    traces = traces_of("rolling-restart", 1, tmp_path)
    report = analyze(traces)
    assert report.tables["link_scores"]["milli"].min() >= 0
    assert "low-score" not in {each.kind for each in report.findings}
    assert analyze(traces, engine=spark_engine).findings == report.findings


@pytest.mark.long
@pytest.mark.parametrize("seed", HEALTHY_SEEDS)
def test_a_healthy_realm_has_no_alarm(tmp_path, seed):
    report = analyze(traces_of("healthy", seed, tmp_path))
    assert judge(HEALTHY, report) == ("right", set()), report.findings
    assert {"price", "stock"} <= set(report.tables["calls"]["name"]) and len(report.tables["answered"]) >= 8


@pytest.mark.long
@pytest.mark.parametrize("name", ["hung-handler", "two-wrong-validators", "request-flood", "partition"])
def test_spark_has_the_same_findings(tmp_path, spark_engine, name):
    traces = traces_of(name, 1, tmp_path)
    assert analyze(traces, engine=spark_engine).findings == analyze(traces).findings != []
