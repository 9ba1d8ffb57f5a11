"""Each command that a finding advises runs as shown, and a read-only login sees no handler's words."""

import re
import shlex
from types import SimpleNamespace
from typing import get_args, get_type_hints

from dep2p.cli.tree import root_command
from dep2p.control.monitor import BacklogRow, MemberRow, NodeFigures
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.daemon.api.monitor.drop_counters import SHOWN
from dep2p.daemon.api.monitor.drops import drop_findings
from dep2p.daemon.api.monitor.handler_texts import condition_without_text
from dep2p.daemon.api.monitor.right_findings import DeniedShard, OrphanedSchedule
from dep2p.daemon.api.monitor.stall_findings import stall_finding
from dep2p.daemon.api.monitor.token_findings import token_findings
from dep2p.daemon.recent_counts import CountKey, RecentCounts
from dep2p.node.delivery.types import AWAITS_CAPTURE, AWAITS_WORKER, DeadlyMessage, FillingRoom, OutboxItem
from dep2p.node.history.capture.positions.crash_loops import CrashLoop
from dep2p.protocols.capture.aside import AsideSummary
from dep2p.protocols.capture.condition import AsideCondition, CaptureCondition, ChannelTrouble, DeniedCapture
from dep2p.protocols.delivery.outcome_codes import NO_OUTCOME
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.queues.admin import ReaderLag
from dep2p.protocols.queues.aging.retention import ShortHistory
from dep2p.protocols.queues.hosts import HostedQueue
from dep2p.protocols.queues.stalls import Stall

REALM = "my team"
FAILING = AsideCondition("db", AsideSummary(failed=1, error="no column 'secret'"), 900, "bob", "events", "db")
DEAD = BacklogRow(key="", name="jobs", realm=REALM, state="idle", dead=2, dead_channels=("w",))


def member(realm, state):
    empty = {"path": "", "rtt_ms": None, "last_seen_s": None, "services": "", "fields": ""}
    return MemberRow(key="", peer=f"bob-{state}", peer_name="", realm=realm, state=state, **empty)


def every_finding():
    durable = SimpleNamespace(queue="events", info=SimpleNamespace(name="db", id="0a"), is_at_risk=True)
    jobs = ReaderLag(name="a", lag=1, is_overtaken=True), ReaderLag(name="b", lag=1, is_stopped=True)
    condition = NodeCondition(
        peer="own",
        figures=NodeFigures(failed=1),
        losses=["lost"],
        problems=["a problem"],
        members=[member("a", "down"), member("b", "left"), member("c", "down"), member("c", "up"), member("d", "down")],
        removed_from=["d"],
        queues=[DEAD],
        hosted=[HostedQueue(name="q", realm_id="0a", host="bob", is_here=each, is_up=each) for each in (True, False)],
        captures=[(REALM, CaptureCondition("events", "workers"))],
        denied_captures=[(REALM, DeniedCapture("events", ("queue-host",), ()))],
        denied_shards=[DeniedShard(REALM, "jobs", "bob", ("subscribe",))],
        orphaned_schedules=[OrphanedSchedule(REALM, "jobs", "nightly")],
        histories=[(REALM, ShortHistory("events", "retention_items", 1, 1, 9))],
        set_aside=[(REALM, FAILING)],
        crash_loops=[(REALM, CrashLoop("db", 9, topic="shop.>"))],
        deadly=[(REALM, DeadlyMessage("bob:1", "bob", "orders", 9))],
        lags=[(REALM, durable)],
        jobs=[(REALM, "events", each) for each in jobs],
        readers=[
            OutboxItem("", "bob", "n", "t", DeliveryState.SENDING, 1, 1, 900, why.text, code=why.code)
            for why in (NO_OUTCOME, AWAITS_CAPTURE, AWAITS_WORKER)
        ],
        rooms=[FillingRoom(kind, 1, 2, [("bob", 1)]) for kind in ("outbox", "shared", "holder")],
    )
    yield from attention_of(condition)
    for kind in get_args(get_type_hints(ChannelTrouble)["kind"]):
        yield from attention_of(NodeCondition(channels=[(REALM, "events", ChannelTrouble(kind, "w", "bob", "bob"))]))
    for cause in get_args(get_type_hints(Stall)["cause"]):
        yield stall_finding(REALM, SimpleNamespace(queue="jobs", channel="w", subject="1", cause=cause))
    yield from token_findings([SimpleNamespace(name="ci", expires_at_s=1.0)])


def commands_in(findings):
    return sorted({line for each in findings for line in re.findall("`dep2p (.*?)`", each.todo)})


def test_each_command_has_its_required_arguments_and_known_options():
    root, lines = root_command(), commands_in([*every_finding(), *SHOWN])
    assert len(lines) > 50
    for line in lines:
        command, words = root, shlex.split(line)
        while hasattr(command, "commands"):
            command = command.get_command(None, words.pop(0))
        if words != ["--help"]:
            command.make_context(line, words)  # parses, and runs nothing


def test_a_command_leaves_only_choices_to_the_operator_and_names_the_realm_of_its_queue():
    for line in commands_in(every_finding()):
        if line.startswith("queue create NAME"):
            continue
        words = shlex.split(line)
        assert {each for each in words if each.isupper()} <= {"TIME", "POSITION", "NODE"}, line
        assert words[0] not in ("queue", "subscribe") or words[words.index("--realm") + 1] == REALM, line


def test_the_remedy_for_a_counter_names_its_queue_unless_two_realms_have_that_name():
    def advice(*realms):
        recent = RecentCounts()
        for minute in range(5):
            recent.add({CountKey("queue_timed_out", "jobs"): 100 * minute}, minute * 60.0)
        rows = [BacklogRow(key="", name="jobs", realm=realm, state="idle") for realm in realms]
        return commands_in(drop_findings(recent.rises(), rows))

    assert advice("team") == ["queue limit jobs --realm team --msg-timeout-max TIME"]
    assert advice("team", "farm") == ["queue limit QUEUE --msg-timeout-max TIME"]


def test_the_finding_of_dead_letters_has_the_commands_for_their_channel():
    assert commands_in(attention_of(NodeCondition(queues=[DEAD]))) == [
        "queue dlq ls jobs w --realm 'my team'",
        "queue dlq replay jobs w --all --realm 'my team'",
    ]


def test_a_durable_name_adds_no_command_to_a_remedy():
    name = SimpleNamespace(queue="events", info=SimpleNamespace(name="`dep2p stop`", id="0a"), is_at_risk=True)
    assert "stop" not in commands_in(attention_of(NodeCondition(lags=[(REALM, name)])))


def test_a_finding_can_leave_out_the_handlers_error():
    shown, hidden = (
        attention_of(NodeCondition(set_aside=[(REALM, each)]))[0] for each in (FAILING, condition_without_text(FAILING))
    )
    assert "secret" in shown.text and "secret" not in repr(hidden)
