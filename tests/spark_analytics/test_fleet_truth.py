"""The report of whole daemons in virtual time, against what their readers got."""

import json
import tempfile
from pathlib import Path

import pytest
import trio
import zstandard

from dep2p.protocols.delivery.lanes import CLIENT_LANE, LANE_SPAN
from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics.api import analyze, why
from dep2p.traces.files import read_events
from tests.simulation.fleet import Fleet, Peers
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.real import RealWorld, run_on_daemons
from tests.spark_analytics.fleet_truth import errors_of, reported_counts, traced, true_counts


def test_a_healthy_fleet_has_no_finding_and_nothing_is_due_at_its_hub(tmp_path):
    senders = tuple(Actor(kind, kind, 1, "topic0") for kind in ("publish", "mqtt0", "mqtt1"))
    readers = (
        Actor("r0", "program", 2, "topic0"),
        Actor("r1", "mqtt1", 3, "topic0"),
        Actor("r2", "capture", 3, "topic0"),
        Actor("r3", "durable", 2, "topic0"),
    )
    steps = tuple(Step(1, "send", 1, each.name, count=11) for each in senders)
    history, report = traced(Plan(0, "leaves", 4, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {(each.name, "delivered"): 24 for each in senders}
    assert [each.text for each in report.findings] == []
    assert {(each["deliveries"], each["latency_ms"]["n"]) for each in report.figures["topics"]} == {(24, 24)}


@pytest.mark.long
@pytest.mark.parametrize(
    ("sender", "fault", "lost"),
    [("mqtt0", Step(1, "stop", 1, lasts_s=20), 3), ("publish", Step(1, "full-disk", 0, lasts_s=20), 0)],
    ids=["missed during a restart", "refused"],
)
def test_an_outage_loses_only_what_was_accepted(tmp_path, sender, fault, lost):
    actors = {"senders": (Actor("s", sender, 0, "topic0"),), "readers": (Actor("r", "capture", 1, "topic0"),)}
    history, report = traced(
        Plan(0, hubs=2, steps=(fault, Step(9, "send", 0, "s", count=3, amount=500_000)), **actors), tmp_path
    )
    assert (counts := reported_counts(report)) == true_counts(history)
    assert (counts["s", "delivered"], counts["s", "lost"]) == (1, lost)
    assert sum(why(each, tmp_path).due for each in report.tables["spread"]["msg"][-2:]) == sum(
        report.tables["spread"]["eligible"][-2:]
    )


@pytest.mark.long
def test_what_a_hub_forwards_while_the_leaf_sleeps_past_its_expiry_is_not_lost(tmp_path):
    senders, readers = (Actor("s", "publish", 1, "topic0", ttl_s=25),), (Actor("r", "capture", 2, "topic0"),)
    steps = Step(1, "send", 1, "s", count=1), Step(3, "stop", 2, lasts_s=15)
    steps += Step(6, "send", 1, "s", count=5), Step(10, "stop", 1, lasts_s=30)
    history, report = traced(Plan(0, "leaves", 3, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 7}
    assert {each.kind for each in report.findings} == {"restarted"} and report.figures["delivery"]["messages"] == 7
    story = why(_latest_message(report), tmp_path)
    assert (story.lost, story.tree[-1].programs) == ([], ("given to the queue topic0",))
    author, hub, reader = (Peers(history.plan)[each] for each in (1, 0, 2))
    holds = [(each.node, each.state) for each in story.holds]
    assert holds[:4] == [(author, "held"), (hub, "held"), (reader, "captured"), (hub, "acknowledged")]
    assert "was down for" in story.tree[-1].late
    assert why(story.holds[2].text.split()[-1], tmp_path).tree == story.tree, "by its id in the queue"
    assert (report.figures["delivery"]["received"], report.figures["delivery"]["reordered"]) == (7, 0)
    events = (each for file in tmp_path.rglob("*.zst") for each in read_events(file))
    last = [each for each in events if each.get("state") == "received"][-1]
    steps = why("{node}:{position}".format(**last), tmp_path).steps
    assert len({each.message for each in steps}) == 1 and any("forwarded by" in each.text for each in steps)


def test_a_site_that_was_cut_off_is_the_first_finding_and_the_live_report_awaits_its_backlog(tmp_path):
    senders = Actor("kept", "mqtt1", 1, "topic0"), Actor("plain", "mqtt0", 1, "topic0")
    steps = Step(1, "kill", 2, lasts_s=1), Step(3, "partition", 1, lasts_s=110)
    steps += Step(50, "send", 1, "kept", count=5), Step(50, "send", 1, "plain", count=3)
    plan = Plan(0, "leaves", 3, senders=senders, readers=(Actor("r", "capture", 0, "topic0"),), steps=steps)
    history, report = traced(plan, tmp_path)
    errors = errors_of(history, report, tmp_path)
    assert not any(errors.values()), errors
    first = report.findings[0]
    assert (first.kind, first.evidence["lost"], first.evidence["delayed"]) == ("cut-off", 3, 5)
    assert [each.reason for each in why(report.tables["spread"]["msg"][0], tmp_path).lost] == ["cut-off"]

    for file in tmp_path.rglob("*.zst"):  # as the files were shortly before the site came back
        now_us = first.at_us + (first.evidence["seconds"] - 5) * 1e6
        lines = [json.dumps(each) + "\n" for each in read_events(file) if each["t"] < now_us]
        file.write_bytes(zstandard.compress("".join(lines).encode()))
    during = analyze(tmp_path)
    counts = {
        each["topic"]: (each["missing_deliveries"], each["waiting_deliveries"]) for each in during.figures["topics"]
    }
    assert counts == {"data.topic0.kept": (0, 5), "data.topic0.plain": (3, 0)}
    story = why(during.tables["spread"].query("waiting > 0")["msg"].iloc[0], tmp_path)
    assert (story.lost, [each.reason for each in story.waiting]) == ([], ["cut-off"])


@pytest.mark.parametrize("absence_s", [20, pytest.param(400, marks=pytest.mark.long)])
def test_what_an_absent_capture_fetches_from_another_copy_is_not_lost(tmp_path, absence_s):
    senders = (Actor("s", "publish", 0, "topic0", ttl_s=10, wait_for="any"),)
    readers = Actor("a", "capture", 1, "topic0"), Actor("b", "capture", 2, "topic0")
    steps = Step(5, "stop", 2, lasts_s=absence_s), Step(9, "send", 0, "s", count=3)
    history, report = traced(Plan(0, "lan", 3, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 8}
    assert (report.figures["delivery"]["lost"], report.figures["delivery"]["under_way"]) == (0, 0)


@pytest.mark.long_except("mqtt1")
@pytest.mark.parametrize("reader", ["capture", "mqtt1"])
def test_nothing_is_due_at_a_removed_member_even_after_its_restart(tmp_path, reader):
    senders = (Actor("s", "mqtt0", 0, "topic0"),)
    readers = Actor("stays", "program", 1, "topic0"), Actor("goes", reader, 2, "topic0")
    steps = Step(1, "send", 0, "s", count=1), Step(5, "removal", 2), Step(10, "send", 0, "s", count=3)
    steps += Step(15, "stop", 2, lasts_s=1), Step(25, "send", 0, "s", count=3)
    history, report = traced(Plan(0, "lan", 3, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 9}


@pytest.mark.long
def test_what_waited_in_a_session_that_its_client_has_left_is_lost(tmp_path):
    senders, readers = (Actor("s", "mqtt1", 0, "topic0"),), (Actor("r", "mqtt2", 1, "topic0", peer=2, is_roaming=True),)
    before, away = (Step(at_s, "send", 0, "s", count=9, amount=4_000) for at_s in (1, 7))  # some are only on disk
    steps = before, Step(5, "crash", 1, "r", 9), away, Step(14.5, "send", 0, "s", count=1)
    history, report = traced(Plan(0, "lan", 3, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 11, ("s", "lost"): 9}
    assert any("session ended" in each.text for each in report.findings)


def test_lanes_have_their_own_order_and_why_takes_the_ids_of_the_outbox(tmp_path):
    senders = Actor("a", "mqtt1", 0, "topic0"), Actor("b", "publish", 0, "topic0")
    steps = Step(1, "send", 0, "a", count=9), Step(3, "send", 0, "b", count=9)
    _, report = traced(
        Plan(0, hubs=2, senders=senders, readers=(Actor("r", "mqtt1", 1, "topic0"),), steps=steps), tmp_path
    )
    assert (report.figures["delivery"]["received"], report.figures["delivery"]["reordered"]) == (20, 0)
    story = why(f"{report.tables['delivery']['peer'][0]}:{CLIENT_LANE * LANE_SPAN + 2}", tmp_path)
    assert [each.state for each in story.steps] == ["created", "sending", "received", "acknowledged"]


@pytest.mark.long
def test_why_names_the_outage_that_delayed_a_message_of_the_outbox(tmp_path):
    actors = {"senders": (Actor("s", "mqtt1", 0, "topic0"),), "readers": (Actor("r", "capture", 1, "topic0"),)}
    steps = Step(1, "send", 0, "s"), Step(3, "partition", 0, lasts_s=60), Step(5, "send", 0, "s")
    _, report = traced(Plan(0, hubs=2, steps=steps, **actors), tmp_path)
    for number, is_late in ((1, False), (2, True)):
        story = why(f"{report.tables['delivery']['peer'][0]}:{CLIENT_LANE * LANE_SPAN + number}", tmp_path)
        assert ["was cut off" in each.text for each in story.steps if each.state == "received"] == [is_late]


@pytest.mark.long
def test_a_clock_that_is_wrong_for_less_than_a_minute_is_corrected(tmp_path):
    actors = {"senders": (Actor("s", "publish", 1, "topic0"),), "readers": (Actor("r", "program", 2, "topic0"),)}
    before, during = (Step(at_s, "send", 1, "s", count=3) for at_s in (1, 60))
    steps = before, Step(30, "clock", 1, lasts_s=40, amount=3600), during
    history, report = traced(Plan(0, "lan", 3, steps=steps, **actors), tmp_path)
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 7}
    assert report.figures["topics"][0]["latency_ms"]["max"] < 1_000
    assert [each.kind for each in report.findings if each.level != "note"] == ["clock"]


@pytest.mark.long_except("absence-True")
@pytest.mark.parametrize(("fault", "is_stall"), [("clock", False), ("absence", True)])
def test_a_clock_that_is_set_forward_is_no_stall_but_a_sleep_is(tmp_path, fault, is_stall):
    actors = {"senders": (Actor("s", "publish", 0, "topic0"),), "readers": (Actor("r", "program", 1, "topic0"),)}
    _, report = traced(Plan(0, hubs=2, steps=(Step(5, fault, 1, lasts_s=6, amount=200),), **actors), tmp_path)
    assert any(each.kind == "silent" for each in report.findings) == is_stall


def _latest_message(report):
    """Return the message that has waited longest for an absent reader, which is no latency; or else the slowest."""
    spread = report.tables["spread"]
    return spread["msg"][spread["wait_us"].idxmax()]


def _checked(plan, folder):
    history, report = traced(plan, folder)
    errors = errors_of(history, report, folder)
    assert not any(errors.values()), errors
    return report


@pytest.fixture(scope="module", params=["group", "shared"])
def jobs(request, tmp_path_factory):
    """Three workers, of which one is at the publisher, one is beside another reader, and one is away for a while."""
    senders = Actor("a", "publish", 0, "topic0"), Actor("b", "mqtt1", 0, "topic0")
    readers = tuple(Actor(f"r{machine}", request.param, machine, "topic0") for machine in range(3))
    readers += (Actor("beside", "mqtt1", 1, "topic0"),)
    sends = [Step(at_s, "send", 0, each.name, count=6) for at_s in (1, 8) for each in senders]
    steps = *sends[:2], Step(6, "power-cut", 2, lasts_s=60), *sends[2:]
    folder = tmp_path_factory.mktemp("jobs")
    return folder, _checked(Plan(0, "lan", 3, senders=senders, readers=readers, steps=steps), folder)


@pytest.mark.long
def test_a_job_is_not_missing_at_the_workers_that_did_not_get_it(jobs):
    folder, report = jobs
    assert reported_counts(report) == {("a", "delivered"): 26, ("b", "delivered"): 26}
    assert report.figures["delivery"]["lost"] == 0
    assert why(report.tables["spread"].query("delivered < reached")["msg"].iloc[0], folder).lost == []


@pytest.mark.long
def test_the_view_of_deliveries_agrees_on_jobs(jobs, spark, local_engine, tmp_path):
    local_engine.compact([str(jobs[0])], str(tmp_path))
    rows = dataframes.deliveries(spark, tmp_path).select("due", "delivered").collect()
    assert list(map(tuple, rows)) == [(True, True)] * 52


@pytest.mark.long
def test_a_job_is_not_missing_at_a_site_whose_worker_is_just_returning(tmp_path):
    senders = (Actor("s", "mqtt1", 0, "topic0"),)
    readers = tuple(Actor(f"r{machine}", "shared", machine, "topic0") for machine in range(2))
    sends = [Step(10 + index / 20, "send", 0, "s", count=1) for index in range(80)]
    steps = Step(1, "stop", 1, lasts_s=9), *sends
    report = _checked(Plan(0, "lan", 2, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report)["s", "lost"] == 0


def test_the_jobs_that_end_with_the_last_worker_of_a_shared_subscription_are_lost(tmp_path):
    senders = (Actor("s", "publish", 1, "topic0", is_concurrent=True),)
    readers = Actor("last", "shared", 0, "topic0"), Actor("away", "shared", 2, "topic0")
    steps = Step(1, "stop", 2, lasts_s=20), Step(3.05, "send", 1, "s", count=5), Step(3.06, "crash", 0, "last", 1)
    report = _checked(Plan(0, "lan", 3, latency_s=0.02, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report)["s", "lost"] == 10
    assert len(why(report.tables["spread"].query("reached == 0")["msg"].iloc[0], tmp_path).lost) == 2


@pytest.mark.parametrize("fault", ["stop", pytest.param("power-cut", marks=pytest.mark.long)])
def test_a_plain_job_is_missing_only_if_it_was_left_to_the_absent_worker(tmp_path, fault):
    readers = tuple(Actor(f"r{machine}", "group", machine, "topic0") for machine in (1, 2))
    steps = Step(1, fault, 2, lasts_s=20), Step(5, "send", 0, "s", count=20)
    plan = Plan(0, "lan", 3, senders=(Actor("s", "mqtt0", 0, "topic0"),), readers=readers, steps=steps)
    history, report = traced(plan, tmp_path)
    tried, handled = ({each.message for each in history.events if each.what == what} for what in ("tried", "got"))
    assert reported_counts(report)["s", "lost"] == len(tried - handled)
    assert (tried == handled) == (fault == "stop")


@pytest.mark.long
def test_a_job_that_expires_for_its_only_worker_is_lost(tmp_path):
    senders, readers = (Actor("s", "publish", 0, "topic0", ttl_s=10),), (Actor("r", "group", 1, "topic0"),)
    steps = Step(1, "kill", 1, lasts_s=20), Step(3, "send", 0, "s", count=3)
    report = _checked(Plan(0, hubs=2, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report)["s", "lost"] == 3


@pytest.mark.long
def test_what_is_on_its_way_to_a_client_that_moves_is_lost_although_its_node_has_another_reader(tmp_path):
    readers = Actor("moves", "mqtt2", 1, "topic0", peer=2, is_roaming=True), Actor("stays", "mqtt1", 1, "topic0")
    steps = Step(1, "partition", 0, lasts_s=60), Step(3, "send", 0, "s", count=4), Step(9, "crash", 1, "moves", 3)
    plan = Plan(0, "lan", 3, senders=(Actor("s", "mqtt1", 0, "topic0"),), readers=readers, steps=steps)
    assert reported_counts(_checked(plan, tmp_path))["s", "lost"] == 4


@pytest.mark.long
def test_what_expires_for_a_capture_and_is_fetched_later_is_no_loss_and_does_not_outrank_its_cause(tmp_path):
    senders = Actor("s", "publish", 0, "topic0", ttl_s=10), Actor("plain", "mqtt0", 0, "topic1")
    readers = Actor("a", "capture", 1, "topic0"), Actor("b", "capture", 2, "topic0"), Actor("c", "program", 2, "topic1")
    steps = Step(1, "stop", 2, lasts_s=80), Step(5, "send", 0, "s", count=5), Step(5, "send", 0, "plain", count=1)
    report = _checked(Plan(0, "lan", 3, senders=senders, readers=readers, steps=steps), tmp_path)
    assert (report.figures["delivery"]["lost"], report.findings[0].evidence["lost"]) == (0, 1)


@pytest.mark.long
@pytest.mark.parametrize(
    "faults",
    [(Step(1, "partition", 0, lasts_s=80),), (Step(1, "power-cut", 0, lasts_s=40), Step(41, "stop", 0, lasts_s=150))],
    ids=["cut off", "down twice"],
)
def test_the_outage_of_a_relay_is_the_only_alarm(tmp_path, faults):
    """Its members lose each other too, have no mesh, and ask for history in vain."""
    readers = Actor("a", "capture", 1, "topic0"), Actor("b", "durable", 2, "topic0"), Actor("c", "mqtt1", 3, "topic0")
    plan = Plan(0, "nat", 4, senders=(Actor("s", "mqtt1", 2, "topic0"),), readers=readers, steps=faults)
    report = _checked(plan, tmp_path)
    assert {each.subject for each in report.findings if each.level != "note"} <= {Peers(plan)[0]}
    assert report.findings[0].subject == Peers(plan)[0]


def _story_of_captured(report, folder):
    """Follow the slowest message by the id that its queue has given it."""
    story = why(_latest_message(report), folder)
    (stored,) = (each for each in story.holds if each.state == "captured")
    by_queue_id = why(stored.text.split()[-1], folder)
    assert (by_queue_id.tree, by_queue_id.lost, by_queue_id.waiting) == (story.tree, [], [])
    return by_queue_id


@pytest.mark.long
def test_a_captured_reading_is_followed_through_a_full_member_that_held_it(tmp_path):
    senders, readers = (Actor("s", "mqtt1", 1, "topic0"),), (Actor("r", "capture", 2, "topic0"),)
    steps = Step(3, "stop", 2, lasts_s=30), Step(6, "send", 1, "s", count=1), Step(20, "stop", 1, lasts_s=50)
    plan = Plan(0, "equals", 3, 3, senders=senders, readers=readers, steps=steps)
    story = _story_of_captured(_checked(plan, tmp_path), tmp_path)
    holder, author, reader = (Peers(plan)[each] for each in range(3))
    holds = [(each.node, each.state) for each in story.holds]
    assert holds[:4] == [(author, "held"), (holder, "held"), (reader, "captured"), (holder, "acknowledged")]


@pytest.mark.long
def test_a_captured_reading_is_followed_through_the_mesh(tmp_path):
    readers = (
        Actor("r", "capture", 1, "topic0"),
        *(Actor(f"r{each}", "program", each, "topic0") for each in range(2, 9)),
    )
    senders, steps = (Actor("s", "publish", 0, "topic0"),), (Step(1, "send", 0, "s", count=2),)
    plan = Plan(0, "crowd", 9, 9, options=("mesh",), senders=senders, readers=readers, steps=steps)
    story = _story_of_captured(_checked(plan, tmp_path), tmp_path)
    assert {each.node for each in story.tree} == {Peers(plan)[each] for each in range(9)}
    senders = {each.node: each.text.split()[-1] for each in story.holds if each.state == "relayed"}
    assert senders.keys() == {Peers(plan)[each] for each in range(1, 9)}
    assert len(set(senders.values())) > 1, "the author has fewer neighbours than readers"
    assert len({each.parent for each in story.tree[1:]}) == len(set(senders.values()))


@pytest.mark.real
@pytest.mark.long
def test_the_report_of_real_daemons_counts_what_their_readers_got(monkeypatch):
    settings = Fleet.settings
    monkeypatch.setattr(Fleet, "settings", lambda *given: f"{settings(*given)}\ntrace.enabled = true")
    senders = Actor("s0", "publish", 1, "topic0", ttl_s=5), Actor("s1", "mqtt1", 1, "topic0")
    readers = Actor("r0", "mqtt1", 2, "topic0"), Actor("r1", "capture", 0, "topic0")
    before, during = ([Step(at_s, "send", 1, each.name, count=20) for each in senders] for at_s in (1, 14))
    plan = Plan(0, "leaves", 3, senders=senders, readers=readers, steps=(*before, Step(10, "kill", 2, "", 15), *during))

    async def close_in_order(world, close=RealWorld.aclose):
        for number in range(plan.machines):
            await world.stop_node(number, kill=False)  # a kill would lose the end of its trace
        await close(world)

    monkeypatch.setattr(RealWorld, "aclose", close_in_order)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        counts = true_counts(trio.run(run_on_daemons, plan, Path(root)))
        assert reported_counts(analyze(*Path(root).glob("*/trace"))) == counts and counts["s0", "lost"]


@pytest.fixture(scope="module")
def expired(tmp_path_factory):
    actors = {
        "senders": (Actor("s", "publish", 0, "topic0", ttl_s=10),),
        "readers": (Actor("r", "program", 1, "topic0"),),
    }
    steps = Step(1, "kill", 1, lasts_s=20), Step(3, "send", 0, "s", count=3)
    folder = tmp_path_factory.mktemp("expired")
    return folder, *traced(Plan(0, hubs=2, steps=steps, **actors), folder)


@pytest.mark.long
def test_what_expires_for_a_node_that_is_down_is_missing(expired):
    folder, history, report = expired
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 1, ("s", "lost"): 3}
    assert [each.reason for each in why(report.tables["spread"]["msg"][0], folder).lost] == ["given-up"]


@pytest.mark.long
def test_the_view_of_deliveries_agrees(expired, spark, local_engine, tmp_path):
    local_engine.compact([str(expired[0])], str(tmp_path))
    rows = dataframes.deliveries(spark, tmp_path).select("due", "delivered").collect()
    assert sorted(map(tuple, rows)) == [(True, False)] * 3 + [(True, True)]
