"""Compares the report of a simulated fleet with what its readers got.

    python -m tests.spark_analytics.fleet_truth 0 100

Both sides count pairs of a message and another machine on which it has a program, an MQTT session or a capture. The
live pipeline must count the same, each gap of a durable reader needs its finding, and the first finding must name a
planted fault.
"""

import sys
import tempfile
from collections import Counter, defaultdict
from itertools import product
from pathlib import Path
from unittest.mock import patch

import trio
from msgspec.structs import replace

from dep2p.node.delivery.accepting.topic_entry import TopicEntry
from dep2p.node.delivery.log.entry import LogEntry
from dep2p.spark_analytics.api import analyze
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.kernels import carry
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.rollup.periods import PeriodPlan
from dep2p.spark_analytics.rollup.rollup import Rollup
from tests.daemon.mqtt.world import RawClient
from tests.simulation.devices import PUBLISH, MqttReader
from tests.simulation.fleet import Peers
from tests.simulation.history import Event, message_in
from tests.simulation.operator import Operator
from tests.simulation.plan import ACTOR_FAULTS, COMPETING, DAEMON_STEPS, DEPARTURES, NETWORK_FAULTS, plan_of
from tests.simulation.virtual import simulate

_READERS = ("program", "capture", "mqtt1", "mqtt2", "durable", "shared", "group")
_PERIOD_US = 30_000_000
_FAULTS_OF_FINDING = {
    **dict.fromkeys(("killed", "restarted", "down", "silent", "stalled"), DAEMON_STEPS),
    "clock": ("clock",),
    "cut-off": (*NETWORK_FAULTS, *DEPARTURES, "freeze"),
    **dict.fromkeys(("slow-subscriber", "discarded"), (*ACTOR_FAULTS, *DAEMON_STEPS, "unplug", "full-disk")),
}


def topic_plan(seed, **choices):
    """Return a seed's plan with only its topics."""
    plan = plan_of(seed, **choices)
    readers = tuple(each for each in plan.readers if each.channel.startswith("topic") and each.kind in _READERS)
    senders = tuple(each for each in plan.senders if each.channel in {reader.channel for reader in readers})
    names = {"", *(each.name for each in senders + readers)}
    return replace(plan, senders=senders, readers=readers, steps=tuple(s for s in plan.steps if s.actor in names))


def _owed(history, reader):
    """Yield what was sent while a reader had a subscription, with its machine then, until that was removed from the
    realm. That of a program or a worker ends with it, but outlasts a restart of its daemon."""
    is_subscribed, machine = False, reader.machine
    for event in history.events:
        if (event.who, event.what) == (reader.machine, "removed"):
            return
        if event.what == "tried" and is_subscribed:
            yield event.message, machine
        elif event.who == reader.name:
            machine = event.detail if event.what == "connected" else machine
            has_exited = event.what == "fault" and event.detail in ("crash", "unplug")
            is_subscribed |= event.what == "subscribed"
            is_subscribed &= not (reader.kind in ("program", *COMPETING) and has_exited)


def true_counts(history):
    """Return the delivered and the lost messages of each topic."""
    plan, seen, counts = history.plan, defaultdict(set), Counter()
    times, places = defaultdict(Counter), {each.name: each.machine for each in plan.readers}
    durables = {each.name for each in plan.readers if each.kind == "durable"}
    for event in history.events:
        seen[event.who, event.what].add(event.message)
        if event.what == "connected":
            places[event.who] = event.detail
        elif event.what == "got" and event.who not in durables:
            times[event.message, places[event.who]][event.who] += 1
    lacks = set()
    for reader in (each for each in plan.readers if each.name not in durables):
        sharing = [each.name for each in plan.readers if each is reader or each.competes_with(reader)]
        handled = Counter(each.message for each in history.events if each.what == "got" and each.who in sharing)
        lacks |= {(reader.channel, *pair) for pair in _owed(history, reader) if pair[0] not in handled}
        for pair in _owed(history, reader) if reader.kind in COMPETING else ():
            if pair[0] in handled:  # counts are by node, and each site of a group gets the message
                times[pair][reader.name] = handled[pair[0]]
    for sender, machine in product(plan.senders, range(plan.machines)):
        if machine != sender.machine:
            missed = {each for each in seen[sender.name, "tried"] if (sender.channel, each, machine) in lacks}
            got = {each for each in seen[sender.name, "tried"] if times[each, machine]} - missed
            sent = seen[sender.name, "accepted"] | seen[sender.name, "sent"]
            counts[sender.name, "delivered"] += len(got)
            if sender.kind == "mqtt1":  # a broker must take what is sent again with QoS 1 for a new message
                for message in got & seen[sender.name, "resent"]:
                    counts[sender.name, "delivered"] += min(times[message, machine].values()) - 1
            counts[sender.name, "lost"] += len(sent & missed)
    return +counts


def reported_counts(report):
    counts = Counter()
    for topic in report.figures["topics"]:
        sender = topic["topic"].rpartition(".")[2]
        counts[sender, "delivered"] = topic["expected"] - topic["missing_deliveries"]
        counts[sender, "lost"] = topic["missing_deliveries"]
    return +counts


async def _until_readers_rest(operator, settle=Operator._settle):
    """The contract promises nothing for QoS 0, so the operator would not wait for a slow reader of it."""
    events, seen = operator._history.events, 0
    while not seen or any(each.what == "got" for each in events[seen:]):
        seen = len(events)
        await settle(operator)


def traced(plan, folder):
    """Return the history and the report of a plan.

    The history also notes what was ``sent`` without an answer: a message of QoS 0 once its client has written it, and a
    publish once its daemon has stored it, although the call may be cut off.
    """
    sent = []

    async def send(client, data, send=RawClient.send):
        await send(client, data)
        if data[0] == PUBLISH << 4:
            start = next(at for at in range(1, 5) if data[at] < 0x80) + 1
            sent.append((trio.current_time(), message_in(client.parse(data[0], data[start:]).payload)))

    def accept(entry):
        LogEntry.accept(entry)
        if not entry.is_from_client:
            sent.extend((trio.current_time(), message_in(bytes(each.body))) for each in entry.drafts)

    def begin(reader, nursery, has_session, begin=MqttReader._begin):
        sites = reader.actor.machines
        reader.note("connected", detail=sites[(reader._connections - 1) % len(sites)])
        begin(reader, nursery, has_session)

    with (
        patch.object(MqttReader, "_begin", begin),
        patch.object(Operator, "_settle", _until_readers_rest),
        patch.object(RawClient, "send", send),
        patch.object(TopicEntry, "accept", accept),
    ):
        history = simulate(plan, traces=folder)
    history.events += [Event(at_s, message[0], "sent", message) for at_s, message in sent]
    return history, analyze(folder)


def live_report(folder):
    """Return the report of a pipeline whose hours, and whose wait for further copies, fit into a simulation."""

    def ends(plan, newest_us, _stored):
        first_us = int(plan._first.min())
        return list(range(first_us, min(newest_us, first_us + 5 * _PERIOD_US), _PERIOD_US))[1:]

    engine = LocalEngine()
    with (
        tempfile.TemporaryDirectory() as out,
        patch.object(PeriodPlan, "ends", ends),
        patch.object(carry, "QUIET_US", _PERIOD_US // 2),
    ):
        engine.compact([str(folder)], f"{out}/silver")
        options = ReportOptions(AnalysisOptions(is_live=True), survey=Rollup(Path(out, "figures")))
        return report_of(engine, f"{out}/silver", options, [])


def _count_errors(history, report):
    """Return (true, reported) where they differ."""
    true, reported = true_counts(history), reported_counts(report)
    kinds = {each.name: each.kind for each in history.plan.senders}
    return {
        (*key, kinds.get(key[0])): (true[key], reported[key]) for key in true | reported if true[key] != reported[key]
    }


def _gap_errors(history, report):
    """Return the nodes at which durable readers had a gap without a finding, or the reverse."""
    peers, with_gap = Peers(history.plan), {each.who for each in history.events if each.what == "gap"}
    true = {peers[each.machine] for each in history.plan.readers if each.kind == "durable" and each.name in with_gap}
    return true ^ {each.subject for each in report.findings if each.kind == "history-gap"}


def wrong_first_finding(history, report):
    """Return the text of the first finding, unless it names a planted fault, or all findings are notes."""
    if not report.findings or report.findings[0].level == "note":
        return ""
    first, plan, peers = report.findings[0], history.plan, Peers(history.plan)
    for step in plan.steps:
        machines = {step.machine, *(each for one in plan.readers if one.name == step.actor for each in one.machines)}
        is_either_side = step.kind == "uplink" or (step.kind in NETWORK_FAULTS and plan.machines == 2)
        is_skipped_time = (step.kind, first.kind) == ("absence", "silent")  # it suspends all machines
        is_named = is_either_side or is_skipped_time or first.subject in [peers[each] for each in machines]
        if is_named and step.kind in _FAULTS_OF_FINDING.get(first.kind, ()):
            return ""
    return f"{first.kind}: {first.text}"


def errors_of(history, report, folder):
    """Return what each check has found wrong."""
    return {
        "batch counts": _count_errors(history, report),
        "live counts": _count_errors(history, live_report(folder)),
        "gaps of durable readers": _gap_errors(history, report),
        "first finding": wrong_first_finding(history, report),
    }


def _has_pairs(plan):
    return any(a.channel == b.channel and a.machine != b.machine for a, b in product(plan.senders, plan.readers))


def main(first, count):
    plans = (plan for plan in map(topic_plan, range(first, first + 10 * count)) if _has_pairs(plan))
    passed = Counter()
    for _, plan in zip(range(count), plans, strict=False):
        with tempfile.TemporaryDirectory() as folder:
            history, report = traced(plan, Path(folder))
            errors = errors_of(history, report, folder)
        passed.update({check: int(not error) for check, error in errors.items()})
        faults = sorted({each.kind for each in plan.steps} - {"send"})
        wrong = {check: error for check, error in errors.items() if error}
        print(plan.seed, plan.topology, *faults, f"of {true_counts(history).total()}:", wrong or "right", flush=True)
    print(f"right of {count}: {dict(passed)}; a difference of counts is (true, reported)")
    return min(passed.values()) < count


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
