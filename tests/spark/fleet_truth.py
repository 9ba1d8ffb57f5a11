"""Compares the report of a simulated fleet with what its readers got: ``python -m tests.spark.fleet_truth 0 100``.

Both sides count pairs of a message and another machine on which it has a program, an MQTT session or a capture.
"""

import sys
import tempfile
from collections import Counter, defaultdict
from itertools import product
from pathlib import Path
from unittest.mock import patch

import trio
from msgspec.structs import replace

from dep2p.delivery.entry import LogEntry
from dep2p.delivery.topic_entry import TopicEntry
from dep2p.spark_analytics.api import analyze
from tests.daemon.mqtt.world import RawClient
from tests.simulation.devices import PUBLISH, MqttReader
from tests.simulation.history import Event, message_in
from tests.simulation.operator import Operator
from tests.simulation.plan import plan_of
from tests.simulation.virtual import simulate

_READERS = ("program", "capture", "mqtt1", "mqtt2")


def topic_plan(seed, **choices):
    """Return a seed's plan with only its topics, and without readers of history and shared subscriptions."""
    plan = plan_of(seed, **choices)
    readers = tuple(each for each in plan.readers if each.channel.startswith("topic") and each.kind in _READERS)
    senders = tuple(each for each in plan.senders if each.channel in {reader.channel for reader in readers})
    names = {"", *(each.name for each in senders + readers)}
    return replace(plan, senders=senders, readers=readers, steps=tuple(s for s in plan.steps if s.actor in names))


def _owed(history, reader):
    """Yield what was sent while a reader had a subscription, with its machine then, until that was removed from the
    realm. A program's subscription ends with the program, but outlasts a restart of its daemon."""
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
            is_subscribed &= not (reader.kind == "program" and has_exited)


def true_counts(history):
    """Return the delivered and the lost messages of each topic."""
    plan, seen, counts = history.plan, defaultdict(set), Counter()
    times, places = defaultdict(Counter), {each.name: each.machine for each in plan.readers}
    for event in history.events:
        seen[event.who, event.what].add(event.message)
        if event.what == "connected":
            places[event.who] = event.detail
        elif event.what == "got":
            times[event.message, places[event.who]][event.who] += 1
    lacks = {
        (r.channel, *pair) for r in plan.readers for pair in _owed(history, r) if pair[0] not in seen[r.name, "got"]
    }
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
            sent.append((trio.current_time(), message_in(bytes(entry.body))))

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


def _has_pairs(plan):
    return any(a.channel == b.channel and a.machine != b.machine for a, b in product(plan.senders, plan.readers))


def main(first, count):
    plans = (plan for plan in map(topic_plan, range(first, first + 10 * count)) if _has_pairs(plan))
    wrong = 0
    for _, plan in zip(range(count), plans, strict=False):
        with tempfile.TemporaryDirectory() as folder:
            history, report = traced(plan, Path(folder))
        true, reported = true_counts(history), reported_counts(report)
        kinds = {each.name: each.kind for each in plan.senders}
        differences = {(*key, kinds.get(key[0])): (true[key], reported[key]) for key in true | reported}
        differences = {key: both for key, both in differences.items() if both[0] != both[1]}
        faults = sorted({each.kind for each in plan.steps} - {"send"})
        print(plan.seed, plan.topology, *faults, f"of {true.total()}:", differences or "equal", flush=True)
        wrong += bool(differences)
    print(f"{count - wrong} of {count} reports equal the readers' counts; a difference is (true, reported)")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
