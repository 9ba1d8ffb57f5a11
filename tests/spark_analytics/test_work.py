"""One rule judges all kinds of work, and the report tells what is wrong now from what has passed."""

import contextlib
import math
from functools import partial
from random import Random

import pytest
import trio
from msgspec.structs import replace

from dep2p import Dep2pError, ServiceNotFoundError
from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME, FileReceiver, FileVerdict, FileVerdictCode
from dep2p.spark_analytics.api import TraceSelection, analyze
from dep2p.spark_analytics.compare import FailRule, failures
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.rollup.rollup import Rollup
from dep2p.testing import Partition, Scenario, simulate
from dep2p.traces import schema
from tests.spark_analytics import traced_members
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.traced_members import says, warnings_of

DAY_S = 86_400


def event(kind, node, at_s, *fields, **named):
    return kind(1, node, 0, START_US + round(at_s * 1e6), *fields, **named)


def asked(server, name, times_s, outcome=lambda _at_s: "ok", took_s=lambda _at_s: 0.01, caller="ann"):
    return [
        event(schema.RequestEvent, caller, at_s, server, name, "out", outcome(at_s), round(took_s(at_s) * 1e6))
        for at_s in times_s
    ]


def failing(since_s, until_s=math.inf, error="handler_failed"):
    return lambda at_s: error if since_s <= at_s < until_s else "ok"


def report_on(folder, events):
    for node in {each.node for each in events}:
        write_node(folder, node, [each for each in events if each.node == node], start_us=START_US)
    return analyze(folder)


def alarms(report):
    return {(each.kind, each.subject, each.is_current) for each in report.findings if each.level != "note"}


def test_each_series_is_judged_by_its_own_worst_stretch(tmp_path):
    rng, times_s, end_s = Random(1), range(0, 3 * DAY_S, 20), 3 * DAY_S
    report = report_on(
        tmp_path,
        [
            *asked("broken", "price", times_s, failing(end_s - 300)),
            *asked("mended", "stock", times_s, failing(DAY_S + 900, DAY_S + 1_500)),
            *asked("twice", "quota", times_s, failing(end_s - 40)),
            *asked("noisy", "search", times_s, lambda _: "timeout" if rng.random() < 0.01 else "ok"),
            *asked("busy", "status", times_s),
            *asked("busy", "export", range(0, end_s, 3_600), failing(0, error="timeout")),
            *asked("hedged", "rate", times_s, failing(0, error="cancelled")),
            *asked("own", "$dep2p/members", times_s, failing(0)),
            *asked("slowed", "render", times_s, took_s=lambda at_s: 0.1 if at_s < end_s - 600 else 2),
            *asked("varied", "build", times_s, took_s=lambda _: rng.lognormvariate(0, 1.5)),
        ],
    )
    assert alarms(report) == {
        *(("failing-requests", server, True) for server in ("broken", "busy")),
        ("failing-requests", "mended", False),
        ("slow-worker", "slowed", True),
    }
    found = {each.subject: each for each in report.findings}
    assert (found["broken"].level, found["broken"].at_us) == ("bad", START_US + (end_s - 300) * 10**6)
    assert found["mended"].until_us == START_US + (DAY_S + 1_480) * 10**6
    assert len(report.tables["work"].query("peer == 'broken'")) < 250, "old minutes share their step's row"
    page = report.html()
    assert "<b>Wrong now:</b>" in page and page.index("id=now") < page.index("id=past")
    assert "Requests over time" in page and "topic messages" not in page and "<h3>Traffic" not in page


def test_a_gate_can_ignore_what_has_passed(tmp_path):
    report = report_on(tmp_path, asked("bob", "price", range(0, 900, 5), failing(100, 200)))
    rules = [FailRule.parse(f"findings_{name}>0") for name in ("current", "current_bad", "look")]
    assert failures(rules, [], [report.figures]) == ["findings/look is 1 > 0"]
    assert "<b>Nothing is wrong now.</b>" in report.html()


def test_stored_hours_give_the_same_work_and_findings_as_time_goes_on(tmp_path):
    engine, options = LocalEngine(), ReportOptions(survey=Rollup(tmp_path / "figures"))
    places = []
    for number, times_s in enumerate([range(0, 12_000, 10), range(12_000, 30_000, 10)]):
        events = asked("bob", "price", times_s, failing(times_s.stop - 400))
        write_node(tmp_path / "traces" / str(number), "ann", events)
        places.append(str(tmp_path / f"silver{number}"))
        engine.compact([str(tmp_path / "traces" / str(number))], places[-1])
        live, whole = report_of(engine, places, options, []), analyze(tmp_path / "traces")
        assert live.tables["work"].equals(whole.tables["work"]) and live.findings == whole.findings
        assert alarms(live) == {("failing-requests", "bob", True)}


@pytest.mark.parametrize(("back_s", "found"), [(500, set()), (None, {("failing-requests", "bob", True)})])
def test_a_clean_stop_counts_against_nobody_unless_it_lasts(tmp_path, back_s, found):
    for first_s, last_s in [(0, 300), *[(back_s, 900)] * bool(back_s)]:
        beats = [event(schema.RttsEvent, "bob", at_s, []) for at_s in range(first_s, last_s + 1, 5)]
        write_node(tmp_path, "bob", beats)
    outcome = failing(300, back_s or math.inf, "PeerNotFoundError")
    assert alarms(report_on(tmp_path, asked("bob", "price", range(0, 900, 5), outcome))) == found


def test_a_caller_that_a_clean_stop_leaves_alone_still_counts_its_failures(tmp_path):
    async def scenario(members, _programs):
        ann, bob = [await members.start(name) for name in ("ann", "bob")]
        bob.on_request("resize", group="all")(answer_slowly)
        await trio.sleep(2)
        await members.stop("bob")
        for _ in range(20):
            with pytest.raises(Dep2pError):
                await ann.request(bob.peer_id, "resize", b"", timeout_s=3)
            await trio.sleep(10)

    assert warnings_of(traced_members.report_of(tmp_path, scenario)[1]) == [("failing-requests", "bob")]


def test_a_member_without_a_handler_is_no_fault_of_a_broadcast_unless_it_had_one_or_nobody_has(tmp_path):
    times_s = range(0, 300, 5)
    events = [
        *asked("bob", "stock", times_s),
        *asked("cat", "stock", times_s, failing(0, error=schema.NOT_OFFERED)),
        *asked("dan", "stock", times_s, failing(200, error=schema.NOT_OFFERED)),
        *(
            each
            for peer in ("bob", "cat")
            for each in asked(peer, "sotck", times_s, failing(0, error=schema.NOT_OFFERED))
        ),
    ]
    assert alarms(report_on(tmp_path, events)) == {("failing-requests", each, True) for each in ("dan", "ann")}


def test_a_stream_is_slow_only_beside_its_past_its_neighbours_and_its_content(tmp_path):
    def streams(server, name, took_s, size=lambda _at_s: 100):
        return [
            event(schema.StreamEvent, "ann", at_s, server, name, "out", "closed", took_s(at_s) * 10**6, size(at_s), 0)
            for at_s in range(0, 600, 5)
        ]

    def later(before, after):
        return lambda at_s: before if at_s < 300 else after

    events = [each for name in ("export", "watch", "tail") for each in streams("usual", name, later(1, 1))]
    events += streams("slowed", "export", later(1, 20)) + streams("watched", "watch", later(20, 20))
    events += streams("fuller", "tail", later(1, 20), later(100, 2_000)) + streams("alone", "chat", later(1, 20))
    assert alarms(report_on(tmp_path, events)) == {("slow-worker", "slowed", True)}


def test_a_reset_without_an_outcome_counts_against_nobody(tmp_path):
    events = [event(schema.StreamEvent, "ann", at_s, "bob", "tail", "out", "reset", 10, 0, 0) for at_s in range(100)]
    assert alarms(report_on(tmp_path, events)) == set()


def test_a_worker_that_puts_each_job_off_twice_is_not_stuck(tmp_path):
    events = [
        event(schema.QueueEvent, "shop", at_s + later_s, "", "jobs", state, b"%d" % at_s, "all", peer="bob")
        for at_s in range(0, 300, 5)
        for later_s, state in enumerate(("requeued", "requeued", "finished"))
    ]
    assert "bad" not in {each.level for each in report_on(tmp_path, events).findings}


def test_a_worker_that_fails_on_some_jobs_is_named(tmp_path):
    events = [
        event(schema.QueueEvent, "shop", at_s, "", "jobs", state, f"{worker}{at_s}".encode(), "all", peer=worker)
        for at_s in range(0, 600, 2)
        for worker, state in (("w1", "finished"), ("w2", "finished"), ("w3", "finished" if at_s % 6 else "requeued"))
    ]
    assert alarms(report_on(tmp_path, events)) == {("failing-worker", "w3", True)}


def test_a_slip_in_a_topic_is_named_and_a_sibling_is_not(tmp_path):
    events = [event(schema.RttsEvent, node, at_s, []) for node in "ab" for at_s in range(0, 30, 5)]
    events += [event(schema.JoinEvent, "b", 0, topic) for topic in ("orders", "room.1", "zone.a")]
    events += [event(schema.PublishEvent, "a", 9, each.encode(), each) for each in ("ordres", "room.12", "zone.b")]
    events.append(event(schema.ClockEvent, "a", 1, "c", 0, 500, member="cellar", duration_us=4_000))
    report = report_on(tmp_path, events)
    assert alarms(report) == {("unread-topic", "ordres", True)}
    assert says(report, "^nobody reads ordres.* b reads orders") and says(report, "^no trace of cellar")


def test_a_hub_that_was_always_slow_is_named_instead_of_its_leaves(tmp_path):
    hops = [("src", "south", 0.01), ("src", "north", 0.8), ("north", "ann", 1.6)]
    hops += [("south", leaf, 0.02) for leaf in ("cat", "dan", "eve")]
    events = [event(schema.JoinEvent, node, 0, "t") for _, node, _ in hops]
    events += [event(schema.ClockEvent, peer, 0, node, 0, 1_000) for peer, node, _ in hops]
    for at_s in range(10, 50):
        events.append(event(schema.PublishEvent, "src", at_s, b"%d" % at_s, "t"))
        events += [event(schema.DeliverEvent, node, at_s + s, b"%d" % at_s, "t", peer) for peer, node, s in hops]
    found = {each[:2] for each in alarms(report_on(tmp_path, events)) if each[0].startswith("slow")}
    assert found == {("slow-link", "north")}


@pytest.mark.parametrize(("slow_from", "found"), [(0, set()), (590, {("slow-link", "north", True)})])
def test_a_link_is_judged_by_its_own_past_however_long_that_is(tmp_path, slow_from, found):
    events = [
        event(schema.ClockEvent, node, 60 * minute, "north", 0, error_us, duration_us=10 * error_us)
        for node in ("ann", "bob")
        for minute in range(600)
        for error_us in [300_000 if minute >= slow_from else 1_000]
    ]
    assert alarms(report_on(tmp_path, events)) == found


def test_a_partition_blames_no_member_and_the_page_shows_the_router(tmp_path):
    scenario = Scenario(nodes=30, publishers=4, messages=80, partition=Partition(8, 18, 0.3), settle_s=15, seed=2)
    simulate(scenario, trace_dir=tmp_path)
    report = analyze(tmp_path)
    assert "partition" in {kind for kind, *_ in alarms(report)}
    assert not [subject for _, subject, _ in alarms(report) if subject.startswith("12D3")]
    page = report.html()
    assert "<td>d_lo<td class=n>4" in page and "<h3>Control traffic" in page and "<h3>Bytes" in page
    assert " days" not in page and "and 6 more" in page


def test_nodes_that_miss_messages_together_are_one_partition_even_if_no_link_closed(tmp_path):
    events = [event(schema.JoinEvent, node, 0, "t") for node in "bcdefg"]
    for at_s in range(10, 100):
        events.append(event(schema.PublishEvent, "a", at_s, b"%d" % at_s, "t"))
        reached = "bcde" if 40 <= at_s < 55 else "bcdefg"
        events += [event(schema.DeliverEvent, node, at_s + 0.01, b"%d" % at_s, "t", "a") for node in reached]
    report = report_on(tmp_path, events)
    assert says(report, "^f, g missed 30 deliveries together") and "lossy" not in {kind for kind, *_ in alarms(report)}


# Whole nodes


async def ignore(_message):
    pass


async def hang(_stream):
    await trio.sleep_forever()


async def work_slowly(_job):
    await trio.sleep(4)


async def answer_slowly(request):
    await trio.sleep(4 if request.body else 0.2)
    return b""


def test_a_search_for_a_member_counts_only_if_it_finds_none(tmp_path):
    async def scenario(members, _programs):
        async def take_stream(node, name):
            async with node.stream_any(name, open_timeout_s=60 if name == "gen" else 1) as stream:
                assert [item async for item in stream] == []

        ann, bob, cat = [await members.start(name) for name in ("ann", "bob", "cat")]
        for server in (bob, cat):
            server.on_request("render", group="all", concurrency=1)(answer_slowly)
            server.on_stream("gen", group="all", concurrency=1)(work_slowly)
        bob.on_request("stock")(answer_slowly)
        await trio.sleep(2)
        async with trio.open_nursery() as calls:
            for number in range(30):
                calls.start_soon(partial(ann.request_any, "render", b"x" * (number % 7 == 0), timeout_s=60))
                if number % 3 == 0:
                    calls.start_soon(take_stream, ann, "gen")
                await trio.sleep(0.1)
        for _ in range(6):
            await ann.broadcast_request("stock", b"")
            with pytest.raises(ServiceNotFoundError):
                await ann.request_any("rendre", b"", timeout_s=1)
            with pytest.raises(ServiceNotFoundError):
                await take_stream(bob, "neg")

    _, report = traced_members.report_of(tmp_path, scenario)
    assert alarms(report) == {("failing-requests", name, True) for name in ("rendre", "neg")}
    by_name, by_peer = (set(report.tables[name]["outcome"]) for name in ("requests", "calls"))
    assert by_name - by_peer == {schema.DECLINED, schema.UNSERVED}


def test_a_receiver_that_refuses_files_is_named_and_a_busy_one_is_not(tmp_path):
    def refusing(code):  # a real receiver has threads, for which virtual time does not wait
        async def refuse(stream):
            await stream.send(FileReceiver().verdict_item(FileVerdict(code)))

        return refuse

    async def scenario(members, _programs):
        ann, bob, cat = [await members.start(name) for name in ("ann", "bob", "cat")]
        await trio.sleep(2)
        for server, code in ((bob, FileVerdictCode.NO_SPACE), (cat, FileVerdictCode.BUSY)):
            server.on_stream(PROTOCOL_NAME)(refusing(code))
            for _ in range(6):
                async with ann.stream(server.peer_id, PROTOCOL_NAME) as stream:
                    assert len([item async for item in stream]) == 1

    _, report = traced_members.report_of(tmp_path, scenario)
    assert warnings_of(report) == [("failing-requests", "bob")] and says(report, "^6 of 6 file transfers.* no_space")
    assert set(FileVerdictCode) == {*schema.FILE_REFUSALS, FileVerdictCode.OK, FileVerdictCode.BUSY}


def test_streams_that_time_out_are_named_and_those_that_their_caller_resets_are_not(tmp_path):
    async def scenario(members, _programs):
        ann, bob, cat = [await members.start(name) for name in ("ann", "bob", "cat")]
        await trio.sleep(2)
        for server in (bob, cat):
            server.on_stream("backup")(hang)
        for _ in range(6):
            async with ann.stream(cat.peer_id, "backup") as stream:
                stream.reset()
            with contextlib.suppress(Dep2pError):
                async with ann.stream(bob.peer_id, "backup") as stream:
                    await anext(aiter(stream))

    _, report = traced_members.report_of(tmp_path, scenario)
    assert warnings_of(report) == [("failing-requests", "bob")] and says(report, "^6 of 6 streams to bob.* a timeout")
    assert report.tables["routers"]["node"].nunique() == 3


def test_each_broker_has_its_own_queue_with_whole_counts_and_no_disorder_that_was_asked_for(tmp_path):
    async def scenario(members, programs):
        async def consume(jobs, work):
            async with jobs.consumer("workers", work, concurrency=1):
                await trio.sleep_forever()

        for name, work in (("ann", ignore), ("bob", work_slowly)):
            jobs = await (await members.start(name)).queues.create("jobs")
            programs.start_soon(consume, jobs, work)
            await trio.sleep(1)
            for delay_s in (DAY_S, *[2] * (name == "ann"), *[0] * 15):
                await jobs.publish(b"x", key="user", delay_s=delay_s)
        await trio.sleep(22)

    _, report = traced_members.report_of(tmp_path, scenario)
    counts = [
        [each[name] for name in ("published", "waiting", "order_violations")] for each in report.figures["queues"]
    ]
    assert sorted(counts) == [[16, 10, 0], [17, 0, 0]] and warnings_of(report) == []
    assert len(failures([FailRule.parse("queues_published>0")], [], [report.figures])) == 2


def test_jobs_that_nobody_takes_are_named_and_delayed_ones_are_not(tmp_path):
    async def scenario(members, _programs):
        for name, delay_s in (("ann", 0), ("bob", DAY_S)):
            jobs = await (await members.start(name)).queues.create("jobs")
            for _ in range(25):
                await jobs.publish(b"x", delay_s=delay_s)
        await trio.sleep(400)

    _, report = traced_members.report_of(tmp_path, scenario)
    assert warnings_of(report) == [("backlog", "ann")] and says(report, "25 messages, and no worker has taken one")


@pytest.mark.long
def test_a_backlog_counts_beyond_its_first_hour(tmp_path):
    async def scenario(members, _programs):
        for name in ("shop", "office", "laptop"):
            await members.start(name, reads=name != "shop")
        await trio.sleep(10)
        await members.stop("laptop")
        await members.order(6, every_s=900)

    _, report = traced_members.report_of(tmp_path, scenario)
    assert len(report.tables["pooled"]) and report.figures["topics"][0]["waiting_deliveries"] == 6
    assert says(report, "laptop has been down.* 6 waiting")


def test_probes_that_time_out_still_show_a_link_that_has_become_slow(tmp_path):
    async def scenario(members, _programs):
        post = members.network.post

        def delayed(sender, receiver, deliver, size_bytes=0):
            members.network.latency_s = 0.01 + 0.8 * (north.peer_id in (sender, receiver))
            post(sender, receiver, deliver, size_bytes)

        north, *_ = [await members.start(name) for name in ("north", "ann", "bob")]
        await trio.sleep(20)
        members.network.post = delayed
        await trio.sleep(250)

    assert warnings_of(traced_members.report_of(tmp_path, scenario)[1]) == [("slow-link", "north")]


def test_a_second_outage_does_not_hide_the_first(tmp_path):
    def outcome(at_s):
        return "timeout" if 600 <= at_s < 780 or at_s >= 1_740 else "ok"

    (found,) = report_on(tmp_path, asked("bob", "price", range(1_800), outcome)).findings
    assert found.is_current and found.evidence["failed"] == 60 and "180 more failed" in found.text


def test_a_report_about_a_failing_server_alone_names_it(tmp_path):
    calls = asked("bob", "price", range(600), failing(300))
    served = [replace(each, node="bob", peer="ann", side="in") for each in calls]
    report_on(tmp_path, [*calls, *served])
    assert alarms(analyze(tmp_path, selection=TraceSelection(nodes=("bob",)))) == {("failing-requests", "bob", True)}


def test_jobs_that_expire_unseen_are_named(tmp_path):
    def job(at_s):
        state, peer = ("expired", None) if 300 <= at_s < 600 else ("finished", "bob")
        return event(schema.QueueEvent, "ann", at_s, "farm", "alerts", state, b"%d" % at_s, "pager", peer=peer)

    assert alarms(report_on(tmp_path, [job(at_s) for at_s in range(0, 1_200, 5)])) == {
        ("redelivery", "alerts/pager", False)
    }
