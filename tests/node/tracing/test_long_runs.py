"""Each file restates what earlier ones said, and an idle node writes almost nothing."""

import trio

from dep2p import Realm
from dep2p.node.tracing.event_log import TraceLog
from dep2p.node.tracing.periodic import PeriodicEvents
from dep2p.node.tracing.state import StandingFacts
from dep2p.protocols.timing.clock_sync import ClockExchange
from dep2p.traces import schema
from dep2p.traces.files import partition_of, read_events, trace_files
from tests.node.pubsub.nodes import joined, pubsub_nodes
from tests.node.tracing.files_setup import NODE, T_US, made, publishes
from tests.node.tracing.tracing_setup import assert_whole, events_in
from tests.node.tracing.virtual_time import HOUR_S, start_traces


def restated(events):
    return [event for event in events if event.get("reason") == "restated"]


async def test_an_hour_begins_with_what_still_holds(tmp_path, autojump_clock):
    other = Realm.generate("other")
    async with pubsub_nodes(2) as (ann, bob):
        await start_traces([ann], tmp_path, at_s=HOUR_S - 30, sample=0.5)
        await ann.join_realm(other)
        async with ann.subscribe("left", realm=other), ann.subscribe("over", realm="team"):
            await trio.sleep(3)
        await ann.leave_realm(other)
        async with ann.subscribe("news"), bob.subscribe("news"):
            await trio.sleep(100)
    assert_whole(events_in(tmp_path))
    for path in trace_files([tmp_path]):
        assert {tmp_path / partition_of(event["t"]) for event in read_events(path)} == {path.parent}
    first, second = (list(read_events(path)) for path in trace_files([tmp_path]))
    assert not restated(first) and restated(second) == second[:5]
    opener, realm, peer, reader, mesh = second[:5]
    assert (opener["sample"], opener["t"], realm["name"]) == (0.5, HOUR_S * 10**6, "team")
    assert [peer["peer"]] == mesh["peers"] == [bob.peer_id] and reader["topic"] == mesh["topic"] == "news"


def test_a_file_that_begins_within_a_batch_restates_the_state_at_that_event(tmp_path):
    files = made(tmp_path, roll_bytes=4_096)
    events = [schema.JoinEvent(1, NODE, 0, T_US, "a"), *publishes(0, 600)]
    events += [schema.GraftEvent(1, NODE, 0, T_US + 600, "bob", "a"), *publishes(600, 600)]
    events += [schema.RemovePeerEvent(1, NODE, 0, T_US + 1_200, "bob"), *publishes(1_200, 600)]
    files.write(events, {}, T_US, StandingFacts())
    files.finish()
    assert [event["peers"] for event in restated(events_in(tmp_path)) if "peers" in event] == [[], ["bob"], []]
    assert [event["seq"] for event in events_in(tmp_path)] == list(range(files.events))


async def test_an_idle_node_writes_one_event_a_minute(tmp_path, autojump_clock):
    async with pubsub_nodes(2) as nodes:
        await joined(nodes)
        for node in nodes:  # capturing members poll each other
            await node.queues.of().create("readings", {"capture": "sensors.>"})
        await start_traces(nodes, tmp_path)
        await trio.sleep(430)
    idle = [event for event in events_in(tmp_path, nodes[0]) if 240 < event["t"] / 1e6 - HOUR_S < 420]
    assert [(event["kind"], event.get("reason")) for event in idle] == [("depths", "idle")] * 3


async def test_an_idle_node_still_writes_what_changes(autojump_clock):
    log = TraceLog(NODE, 100, wall=lambda: HOUR_S)
    log.start(rpcs=False)
    periodic = PeriodicEvents(log)
    for offset_us in [0] * 9 + [50_000] * 9:
        periodic.begin_readings({"bob": 0})
        periodic.reading("bob", ClockExchange(0, offset_us + 100, offset_us + 100, 200), "", 0.001)
    assert [event.offset_us for event in log.take()] == [0] * 4 + [50_000] * 4
    for items in (1, 1, 1, 2, 2, 2):
        periodic.snapshot([schema.DepthsEvent(1, NODE, 0, 0, [schema.Depth("queue:a", items)])])
    for score in (1, 2, 3, -1, -2, -3):
        periodic.snapshot([schema.ScoresEvent(1, NODE, 0, 0, [schema.PeerScore("bob", score)])])
    one, two, good, bad = log.take()[::2]
    assert (one.depths[0].items, two.depths[0].items, good.scores[0].score, bad.scores[0].score) == (1, 2, 1, -1)
