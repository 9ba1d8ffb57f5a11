"""The report names the site at fault and no other, and says when its counts cannot be trusted."""

import re
import subprocess
import sys
from collections import defaultdict
from itertools import permutations, product

import pytest

from bench.spark.month_trace import DAY_S
from bench.spark.waking_fleet import WakingFleet, run_round
from dep2p.spark_analytics.api import analyze, why
from dep2p.spark_analytics.findings.links import ends_of
from dep2p.spark_analytics.launch import as_job
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from tests.spark_analytics.app_trace import START_US, write_node
from tests.spark_analytics.bad_sites import blamed

SITES = ("north", "east", "south", "west")
MESSAGES = 100
BAD_LINKS = {"late": 3_000_000, "lost": None}


def report_of_flows(folder, flows, bad_links, *, extra=(), engine=None):
    """Each flow is (publisher, topic, readers). Every fourth message on a bad link takes its delay, or is lost."""
    events = defaultdict(list)
    for node, topic in {(reader, topic) for _, topic, readers in flows for reader in readers}:
        events[node].append(schema.JoinEvent(V, node, 0, START_US, topic))
    for publisher, topic, readers in flows:
        for number in range(MESSAGES):
            t, msg = START_US + 10_000_000 + number * 500_000, f"{publisher} {topic} {number}".encode()
            events[publisher].append(schema.PublishEvent(V, publisher, 0, t, msg, topic))
            for reader in readers:
                delay_us = bad_links.get((publisher, reader), 2_000) if number % 4 == 0 else 2_000
                if delay_us is not None:
                    events[reader].append(schema.DeliverEvent(V, reader, 0, t + delay_us, msg, topic, publisher))
    for event in extra:
        events[event.node].append(event)
    for node, written in events.items():
        beats = [schema.DepthsEvent(V, node, 0, START_US + at_s * 1_000_000, []) for at_s in range(0, 75, 5)]
        write_node(folder, node, [*beats, *written], start_us=START_US)
    return analyze(folder, engine=engine)


def named(report):
    nodes = set(report.tables["runs"]["node"])
    return {(each.kind, each.subject) for each in report.findings if each.level != "note" and each.subject in nodes}


READINGS = [(site, "readings", ["hub"]) for site in SITES]
COMMANDS = [("hub", f"commands.{site}", [site]) for site in SITES]
NEWS = [("hub", "news", SITES)]
CHAT = [(site, "chat", [other for other in SITES if other != site]) for site in SITES]


@pytest.mark.parametrize(("fault", "kind"), [("late", "slow-publisher"), ("lost", "lossy-publisher")])
@pytest.mark.parametrize(
    "flows", [READINGS, READINGS[:2], READINGS + COMMANDS, CHAT, CHAT[:1]], ids=["4", "2", "both", "chat", "alone"]
)
def test_a_bad_uplink_names_its_site_and_not_its_readers(tmp_path, flows, fault, kind):
    report = report_of_flows(tmp_path, flows, {("north", other): BAD_LINKS[fault] for other in ("hub", *SITES)})
    assert named(report) == {(kind, "north")}
    (finding,) = [each for each in report.findings if each.kind == kind]
    assert (finding.level, finding.evidence["share"]) == ("look", 0.25)


@pytest.mark.parametrize(("fault", "kind"), [("late", "slow-receiver"), ("lost", "lossy")])
@pytest.mark.parametrize(
    "flows", [READINGS + COMMANDS, READINGS + NEWS, CHAT], ids=["own commands", "shared news", "chat"]
)
def test_a_bad_downlink_names_its_site_and_not_its_publishers(tmp_path, flows, fault, kind):
    report = report_of_flows(tmp_path, flows, {(other, "north"): BAD_LINKS[fault] for other in ("hub", *SITES)})
    if fault == "late" and NEWS[0] in flows:  # five readers, of which several get each message
        kind = "slow"
    assert named(report) == {(kind, "north")}


def probes(late=(), unsteady=(), nodes=("hub", *SITES)):
    """Ten minutes of clock readings between all nodes. Each second one of a ``late`` pair takes three seconds."""
    for (node, peer), minute in product(permutations(nodes, 2), range(10)):
        error_us = 16_000 if minute >= 3 and {node, peer} & set(unsteady) else 1_000
        took_us = 10 * error_us + 3_000_000 * (minute % 2) * ({node, peer} in late)
        yield schema.ClockEvent(V, node, 0, START_US + minute * 60_000_000, peer, 0, error_us, duration_us=took_us)


def slow_links(folder, **how):
    return [each for each in report_of_flows(folder, [], {}, extra=probes(**how)).findings if each.kind == "slow-link"]


def test_a_node_whose_probes_are_late_with_most_peers_is_named_once(tmp_path):
    (finding,) = slow_links(tmp_path, late=[{"north", other} for other in ("hub", "east", "south")])
    assert finding.subject == "north" and finding.text.startswith("the link of north holds packets up")


@pytest.mark.parametrize(
    ("unsteady", "subject"), [(["north"], "north"), (["hub"], "hub"), ([], ""), (["hub", "north"], ""), (["east"], "")]
)
def test_a_single_late_link_names_both_ends_and_blames_one_only_by_its_other_links(tmp_path, unsteady, subject):
    (finding,) = slow_links(tmp_path, late=[{"north", "hub"}], unsteady=unsteady)
    assert finding.subject == subject and finding.text.startswith("the link between hub and north holds packets up")
    assert ends_of([finding]) == ({subject} if subject else {"hub", "north"})


def test_no_link_is_named_if_all_are_late(tmp_path):
    assert not slow_links(tmp_path, late=[set(each) for each in permutations(("hub", *SITES), 2)])


@pytest.mark.parametrize(("late", "is_named"), [([], False), ([{"hub", "north"}], True)])
def test_a_downlink_is_not_blamed_for_late_messages_if_its_probes_were_prompt(tmp_path, late, is_named):
    """Messages also wait at their sender, while the reader's handler works off a backlog."""
    report = report_of_flows(tmp_path, COMMANDS, {("hub", "north"): BAD_LINKS["late"]}, extra=probes(late))
    assert (("slow-receiver", "north") in named(report)) == is_named


def report_after_a_change_of_mesh(folder, engine=None):
    """Four former neighbours got one message each from north, before its uplink became slow."""
    at_us, extra = START_US + 9_000_000, []
    for former in "abcd":
        extra.append(schema.PublishEvent(V, "north", 0, at_us, former.encode(), f"to.{former}"))
        extra.append(schema.DeliverEvent(V, former, 0, at_us + 2_000, former.encode(), f"to.{former}", "north"))
    slow = {("north", other): BAD_LINKS["late"] for other in SITES}
    return report_of_flows(folder, CHAT, slow, extra=extra, engine=engine)


def test_former_neighbours_do_not_clear_a_slow_uplink(tmp_path):
    assert named(report_after_a_change_of_mesh(tmp_path)) == {("slow-publisher", "north")}


@pytest.mark.long
def test_spark_names_that_uplink_too(tmp_path, spark_engine):
    assert named(report_after_a_change_of_mesh(tmp_path, spark_engine)) == {("slow-publisher", "north")}


def test_a_stall_at_all_sites_does_not_name_the_site_with_the_most_links_in_use(tmp_path):
    flows = [(publisher, f"news.{publisher}", SITES) for publisher in "abcd"]
    stalled = [*((publisher, "north") for publisher in "abc"), ("a", "east"), ("b", "south"), ("c", "west")]
    report = report_of_flows(tmp_path, flows, dict.fromkeys(stalled, BAD_LINKS["late"]))
    assert "north" not in {subject for _, subject in named(report)}


@pytest.mark.parametrize("fault", BAD_LINKS)
@pytest.mark.parametrize("flows", [READINGS, READINGS[:1]], ids=["all alike", "one pair"])
def test_no_publisher_is_named_if_its_only_reader_may_be_at_fault(tmp_path, flows, fault):
    assert not named(report_of_flows(tmp_path, flows, {(site, "hub"): BAD_LINKS[fault] for site in SITES}))


def test_a_publisher_is_not_blamed_for_what_a_slow_reader_drops(tmp_path):
    at_us = [START_US + 10_003_000 + number * 500_000 for number in range(50)]
    drops = [
        schema.DiscardEvent(V, "hub", 0, t, b"north readings %d" % number, "readings", "#1 a.py", "buffer full")
        for number, t in enumerate(at_us)
    ]
    assert named(report_of_flows(tmp_path, READINGS, {}, extra=drops)) == {("slow-subscriber", "hub")}


@pytest.mark.long_except("uplink-0")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("fault", ["uplink", "downlink", "stall", "none"])
def test_whole_daemons_name_the_bad_site_alone(tmp_path, seed, fault):
    kinds, others, _ = blamed(fault, seed, tmp_path)
    expected = {"uplink": {"slow-publisher"}, "downlink": {"slow-receiver"}, "stall": {"silent"}, "none": set()}
    assert (kinds, others) == (expected[fault], {})


def test_a_newline_in_a_topic_does_not_split_the_line_of_a_finding(tmp_path):
    report_of_flows(tmp_path / "traces", [("north", "a\nbad   forged", ["hub"])], {("north", "hub"): None})
    words = ["trace", "analyze", tmp_path / "traces", "--out", tmp_path / "out"]
    lines = subprocess.run([sys.executable, "-m", "dep2p", *words], capture_output=True, text=True).stdout.splitlines()
    assert any(line.startswith("bad") and "a\\nbad   forged" in line for line in lines), lines
    assert not any(line.startswith("bad   forged") for line in lines)


def test_a_trace_without_rpcs_does_not_claim_that_their_tracing_was_off(tmp_path):
    unknown = report_of_flows(tmp_path, READINGS, {}).figures["input"]["unknown"]
    assert any(text.endswith("the trace has no RPC") for text in unknown)


def test_the_map_of_delays_names_each_column(tmp_path):
    (picture,) = re.findall(r'aria-label="to by from">.*?</svg>', report_of_flows(tmp_path, READINGS, {}).html())
    assert re.findall(r'rotate\(-90\)" text-anchor="end">(\w+)<', picture) == sorted(["hub", *SITES])


def test_a_loss_at_a_node_that_dropped_events_may_have_arrived(tmp_path):
    dropped = [schema.DroppedEvent(V, "north", 0, START_US + 70_000_000, 20, "disk full")]
    bad_links = {("hub", "north"): None, ("hub", "east"): None}
    report = report_of_flows(tmp_path, READINGS + COMMANDS, bad_links, extra=dropped)
    cause = "may have arrived, since north did not write 20 trace events (disk full)"
    losses = [each for each in report.findings if each.level == "bad"]
    doubted = {each.subject: each.evidence["may_have_arrived"] for each in losses if cause in each.text}
    assert doubted == {"north": 20, "commands.north": 20} and "commands.east" in {each.subject for each in losses}
    assert "50 of 800 deliveries are missing. Up to 20 of them may have arrived" in report.html()
    spread = report.tables["spread"]
    for topic, is_doubted in {"commands.north": True, "commands.east": False}.items():
        (loss,) = why(spread.loc[(spread["topic"] == topic) & (spread["reached"] == 0), "msg"].iloc[0], tmp_path).lost
        assert (cause in loss.text) == is_doubted


ROWS_MAX = 4_000
"""Two devices take 768 rows a day."""


def test_a_live_report_warns_before_its_row_bound_and_the_advised_retention_keeps_it_exact(tmp_path):
    fleet = WakingFleet(tmp_path / "traces", 2, lossy_from_s=6 * DAY_S)

    def round_on(day, keep_days=0):
        fleet.write(day * DAY_S)
        made = run_round(fleet.directory, tmp_path / "report", keep_days, ROWS_MAX)
        return made, {each.kind: each for each in made.result.findings if each.kind.startswith("tables-")}

    assert not round_on(3)[1]
    made, found = round_on(4)
    assert found["tables-filling"].level == "note"
    assert "--keep-days 2, which deletes older events" in found["tables-filling"].text

    made, found = round_on(7)
    assert made.result.findings[0] == found["tables-cut"] and made.advised_days == 2
    assert '<p class="answer is-bad"><b>Recent counts are wrong.</b>' in made.result.report.read_text()

    made, found = round_on(7, keep_days=2)
    assert made.missing == fleet.missing == {"commands.>": 96, "readings": 96} and not found


def test_a_fleet_that_has_grown_gets_a_retention_for_its_new_size(tmp_path):
    fleet = WakingFleet(tmp_path / "traces", 1, lossy_from_s=9 * DAY_S)
    fleet.write(5 * DAY_S)
    fleet.devices = 3
    fleet.write(6 * DAY_S)
    assert run_round(fleet.directory, tmp_path / "report", 0, ROWS_MAX).advised_days == 1


def test_where_no_retention_fits_the_advice_is_an_option_of_the_pipeline(tmp_path):
    def trace(*words):
        return subprocess.check_output([sys.executable, "-m", "dep2p", "trace", *words], text=True)

    fleet = WakingFleet(tmp_path / "traces", 300, lossy_from_s=DAY_S)
    fleet.write(22 * 3_600)
    words = [str(fleet.directory), "--out", str(tmp_path / "report"), "--group", "commands.>", "--rows-max", "100000"]
    printed = trace("analyze", *words, "--follow", "--once")
    assert printed.startswith("Recent counts are wrong") and "raise --rows-max" in printed
    assert "--rows-max" in trace("pipeline", "--help")


@pytest.mark.parametrize(
    "text",
    [
        "[FAILED_READ_FILE.FILE_NOT_EXIST] Encountered error while reading file file:///r/checkpoint/pending/1",
        "workers wrote 5 files below /r/compacted that others cannot see: use a location that all workers share",
    ],
)
def test_workers_that_do_not_share_the_directory_are_the_cause(text, tmp_path):
    request = AnalysisRequest(places=["traces"], out=tmp_path)
    with pytest.raises(AnalysisError, match="do not share") as raised, as_job(request):
        raise RuntimeError(f"Traceback (most recent call last):\n  File x\n{text}\n\tat org.apache.spark")
    assert "put --out on a file system" in raised.value.tries[0] and "Traceback" not in raised.value.cause
