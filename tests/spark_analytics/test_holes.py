"""A hole in a reader's trace is no loss, and SQL gives the report's figures on traces of whole daemons."""

from unittest.mock import patch

import numpy as np
import pytest
import trio

from dep2p.node.tracing.settings import TraceSettings
from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics.api import analyze, why
from dep2p.spark_analytics.kernels.partials import bucket_of
from dep2p.spark_analytics.metrics.summary import histogram
from dep2p.traces import schema
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.virtual import _Daemon
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.edited import read_files, write_files
from tests.spark_analytics.fleet_truth import live_report, traced, true_counts


def _outcomes(report):
    names = ("expected", "missing_deliveries", "inferred_deliveries", "unknown_deliveries")
    return {each["topic"].rpartition(".")[2]: tuple(each[name] for name in names) for each in report.figures["topics"]}


@pytest.fixture(scope="module")
def resumed(tmp_path_factory):
    """A reader restarts, and a collector starts its trace 25 s later. Each sender has a last message after that."""
    started = set()

    async def run(daemon, on_ready, traces, run=_Daemon.run):
        async def trace_later():
            await trio.sleep(25)
            await daemon.control.node.tracer.start(traces, TraceSettings())

        is_restart = daemon._config.data_dir in started
        started.add(daemon._config.data_dir)
        async with trio.open_nursery() as nursery:
            if is_restart:
                nursery.start_soon(trace_later)
            await run(daemon, on_ready, None if is_restart else traces)

    senders = Actor("orders", "publish", 0, "topic0"), Actor("brief", "publish", 0, "topic0", ttl_s=10)
    senders += (Actor("plain", "mqtt0", 0, "topic0"),)
    steps = Step(1, "stop", 1, lasts_s=20), Step(5, "send", 0, "orders", count=30), Step(5, "send", 0, "brief", count=2)
    steps += Step(5, "send", 0, "plain", count=3), Step(38, "send", 0, "plain", count=4), Step(60, "send", 0, "orders")
    plan = Plan(0, hubs=2, senders=senders, readers=(Actor("r", "program", 1, "topic0"),), steps=steps)
    folder = tmp_path_factory.mktemp("resumed")
    with patch.object(_Daemon, "run", run):
        return folder, *traced(plan, folder)


def test_what_a_member_acknowledged_before_its_trace_resumed_has_arrived(resumed):
    folder, history, report = resumed
    true = true_counts(history)
    assert [true[name, "lost"] for name in ("orders", "brief", "plain")] == [0, 2, 3]
    wanted = {"orders": (true["orders", "delivered"], 0, 30, 0), "brief": (3, 2, 0, 0), "plain": (4, 3, 0, 4)}
    assert _outcomes(report) == _outcomes(live_report(folder)) == wanted
    assert report.tables["outages"]["lost"].sum() == 5
    assert sum(each["deliveries"] - each["latency_ms"]["n"] for each in report.figures["topics"]) == 30
    assert "Holes in the trace leave 4 more unknown" in report.html()


@pytest.mark.parametrize(("reason", "due"), [("acknowledged", 1), ("unknown", 0)])
def test_why_takes_no_hole_for_a_loss(resumed, reason, due):
    folder, _, report = resumed
    story = why(report.tables["spread"].query(f"{reason} > 0")["msg"].iloc[0], folder)
    assert ([each.reason for each in story.untraced], story.due, story.lost) == ([reason], due, [])


def _write_hole(place, cause):
    """A reader's trace ends at 20 s. The topic of each message says what its author has traced."""

    def at(seconds):
        return START_US + seconds * 1_000_000

    author = [schema.JoinEvent(1, "a", 0, at(70), "other")]
    for name, at_s, end in (("unread", 10, "acknowledged"), ("taken", 30, "acknowledged"), ("failed", 30, "failed")):
        author.append(schema.PublishEvent(1, "a", 0, at(at_s), name.encode(), f"t.{name}"))
        author += [
            schema.HoldEvent(1, "a", 0, at(at_s), name.encode(), f"t.{name}", each, "b") for each in ("held", end)
        ]
    author.append(schema.PublishEvent(1, "a", 0, at(30), b"plain", "t.plain"))
    write_node(place, "a", author)
    reader = [{"kind": "node_start", "t": at(0)}, {"kind": "join", "t": at(0), "topic": "t.>"}]
    if cause == "stopped trace":
        files = [[*reader, {"kind": "node_stop", "t": at(20), "reason": "stopped by the control API"}]]
    else:
        files = [[*reader, {"kind": "rtts", "t": at(20), "rtts": []}], [{"kind": "node_stop", "t": at(60)}]]
    for number, events in enumerate(files):
        events = [{"v": 1, "node": "b", "seq": seq, **each} for seq, each in enumerate(events, 100 * number)]
        write_files(place, {f"b-{START_US * 1_000}-{2 * number:06}.ndjson.zst": events})
    return place


@pytest.mark.parametrize("cause", ["stopped trace", "missing file"])
def test_an_acknowledgement_counts_only_in_a_hole_and_a_failure_always(tmp_path, cause):
    wanted = {"unread": (1, 1, 0, 0), "taken": (1, 0, 1, 0), "failed": (1, 1, 0, 0), "plain": (0, 0, 0, 1)}
    assert _outcomes(analyze(_write_hole(tmp_path, cause))) == wanted


def _cut_while_waiting(folder, place):
    files = read_files(folder)
    now_us = min(each["t"] for events in files.values() for each in events if each.get("state") == "expired") + 1e6
    cut = {name: [each for each in events if each["t"] < now_us] for name, events in files.items()}
    return write_files(place, {name: events for name, events in cut.items() if events})


def _through_a_mesh(place):
    readers = tuple(Actor(f"r{each}", "program", each, "topic0") for each in range(1, 9))
    senders, steps = (Actor("s", "publish", 0, "topic0"),), (Step(1, "send", 0, "s", count=2),)
    traced(Plan(0, "crowd", 9, 9, options=("mesh",), senders=senders, readers=readers, steps=steps), place)
    return place


def _figures_of(rows):
    due = rows.query("due and not waiting")
    reached = due["delivered"] & ~due["dropped"]
    latencies_us = np.rint(rows["latency_ms"].dropna().to_numpy(dtype=float) * 1_000).astype(np.int64)
    latency = histogram({"us": bucket_of(latencies_us), "n": np.ones_like(latencies_us)}, "us", "n")
    return {
        "expected": len(due),
        "deliveries": len(latencies_us) + rows["inferred"].sum(),
        "reliability": round(reached.mean(), 6) if len(due) else None,
        "worst_message": round(reached.groupby(due["message_key"]).mean().min(), 6) if len(due) else None,
        "missing_deliveries": (~reached).sum(),
        **{f"{name}_deliveries": rows[name].sum() for name in ("waiting", "unknown", "inferred")},
        "dropped_by_subscribers": due["dropped"].sum(),
        "repeated_deliveries": (rows["times_delivered"] > 1).sum(),
        "latency_ms": latency and latency | {"max": latencies_us.max() / 1_000, "mean": latencies_us.mean() / 1_000},
    }


@pytest.mark.long_except("inferred")
@pytest.mark.parametrize("shown", ["inferred", "unknown", "waiting", "forwarded"])
def test_sql_gives_each_figure_of_the_report(spark, resumed, tmp_path, shown):
    place, table = tmp_path / "traces", tmp_path / "table"
    scenes = {
        "inferred": lambda: resumed[0],
        "unknown": lambda: _write_hole(place, "stopped trace"),
        "waiting": lambda: _cut_while_waiting(resumed[0], place),
        "forwarded": lambda: _through_a_mesh(place),
    }
    report = analyze(scenes[shown](), silver=str(table))
    rows = dataframes.deliveries(spark, table).toArrow().to_pandas()
    rows["forwarded"] = rows["from_peer"].notna() & (rows["from_peer"] != rows["publisher"])
    assert rows[shown].any()
    for topic in report.figures["topics"]:
        figures = _figures_of(rows[rows["topic"] == topic["topic"]])
        assert figures == {name: topic[name] for name in figures}
    assert rows["forwarded"].sum() == report.tables["hops"].query("hops > 1")["deliveries"].sum()
    links = report.tables["links"].set_index(["sender", "receiver"])["firsts"].to_dict()
    assert rows.groupby(["from_peer", "node"]).size().to_dict() == links
    by_node = report.tables["node_coverage"].groupby("node")[["eligible", "reached"]].sum()
    counted = rows.query("due and not waiting").groupby("node")[["due", "delivered"]].sum()
    assert counted.to_numpy().tolist() == by_node.to_numpy().tolist()
    if shown == "waiting":  # the reader had stopped before these messages were published
        assert rows.query("waiting")["due"].tolist() == [False] * 30
    if shown == "forwarded":
        relays = dataframes.events(spark, table).where("state = 'relayed'").select("forwarded_by", "forwarded_by_name")
        assert set(map(tuple, relays.collect())) == set(zip(rows["from_peer"], rows["from_peer_name"], strict=True))


@pytest.mark.long
def test_the_backlog_of_a_running_reader_is_due_in_sql(spark, tmp_path):
    """Queries written for 0.7.0 find a backlog with `due AND NOT delivered`."""
    place, table = tmp_path / "traces", tmp_path / "table"
    published_us, end_us = START_US + 30_000_000, START_US + 70_000_000
    author = [
        schema.PublishEvent(1, "a", 0, published_us, b"order", "orders"),
        schema.HoldEvent(1, "a", 0, published_us, b"order", "orders", "held", "b"),
    ]
    reader = [schema.JoinEvent(1, "b", 0, START_US, "orders")]
    for node, events in (("a", author), ("b", reader)):
        write_node(place, node, [*events, schema.JoinEvent(1, node, 0, end_us, "other")])
    (topic,) = analyze(place, silver=str(table)).figures["topics"]
    assert (topic["expected"], topic["waiting_deliveries"]) == (0, 1)
    backlog = dataframes.deliveries(spark, table).where("due AND NOT delivered").collect()
    assert [(row.node, row.waiting) for row in backlog] == [("b", True)]
