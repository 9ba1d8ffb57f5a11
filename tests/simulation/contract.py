"""Judges a history by the contract. It sees only what users see, and no rule knows a seed. Pure.

A message is accepted when a reliable call returns, or an MQTT client has its PUBACK or PUBREC.

1. It arrives at each reader that subscribed before and has not left. Otherwise the loss has a permitted cause, and is
   reported in the receipt, as a gap, and in `check` until someone accepts it.
2. It arrives in order, for each sender and reader.
3. It arrives once, except for what a reader had not confirmed when it crashed, or what a restored disk holds.
4. A receipt never reports success for a reader that lacks the message.
5. A slow, stuck or absent reader delays no other reader and no sender.
6. Within a minute of healing, plus the transfer, all agree on copies, retained values and who is online.
7. Nobody gets what it may not read.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from tests.simulation.excuses import Excuses

HEALING_S = 60.0
PROMPT_S = 10.0
_LOSS_FINDINGS = ("failed", "data_loss", "drops", "dead_letters")
_COMPETING = ("worker", "shared")
_WITH_GAPS = ("program", "durable")


class Breach(NamedTuple):
    kind: str
    """The rule, and the kinds of sender and reader, as in ``silent loss: mqtt1 to capture``."""
    text: str


def breaches_of(history):
    """Return the first breach of each kind."""
    found = {}
    for breach in _Judge(history).all_breaches():
        found.setdefault(breach.kind, breach)
    return list(found.values())


def is_settled(history):
    """Whether waiting longer can change nothing: all have their messages, and agree."""
    judge = _Judge(history)
    return not any(judge.agreement(math.inf)) and not any(any(judge.missing(group)) for group in judge.groups)


class _Judge:
    def __init__(self, history):
        self._plan, self._actors = history.plan, history.plan.actors
        self._events = defaultdict(list)
        """By what happened, and also by who saw it."""
        for event in history.events:
            self._events[event.what].append(event)
            self._events[event.who, event.what].append(event)
        self._tried = {each.message: each for each in self._events["tried"]}
        self._accepted = {each.message: each.at_s for each in self._events["accepted"]}
        self._promised = {each.message: each.detail for each in self._events["receipts"]}
        self._acknowledged = {
            (each.message, each.detail[0]): each.at_s
            for each in self._events["receipt"]
            if each.detail[1] == "acknowledged"
        }
        self._deadline_s = min((each.at_s for each in self._events["deadline"]), default=math.inf)
        self._excuses = Excuses(history, self._events, self._tried, self._accepted)
        groups = defaultdict(list)
        for each in self._plan.readers:
            if not each.is_retained and not each.kind.endswith("spy"):
                groups[each.channel if each.kind in _COMPETING else each.name].append(each)
        self.groups = list(groups.values())
        """Readers that compete for messages count as one."""

    def all_breaches(self):
        for each in self._events["failed"]:
            yield Breach(f"error: {each.detail.partition('(')[0]}", str(each))
        yield from self._rights()
        for group in self.groups:
            for rule in (self._losses, self._order, self._repeats, self._early_receipts, self._delays):
                for name, message, text in rule(group):
                    kind = f"{name}: {self._actors[message[0]].kind} to {group[0].kind}"
                    sent = "{}#{}, sent at {:.3f} s".format(*message, self._tried[message].at_s)
                    yield Breach(kind, f"{sent}, to {group[0].name}: {text}")
        yield from self.agreement(self._deadline_s)
        yield from self._recovery()

    def _got(self, group):
        got = (each for reader in group for each in self._events[reader.name, "got"] if each.message in self._tried)
        return sorted(got, key=lambda each: each.at_s)

    def _arrivals(self, group):
        """Return when each message first arrived, in that order."""
        arrivals = {}
        for each in self._got(group):
            arrivals.setdefault(each.message, each.at_s)
        return arrivals

    def _is_owed(self, message, group):
        is_theirs = message in self._accepted and self._actors[message[0]].channel == group[0].channel
        return is_theirs and not self._excuses.is_void(message, group)

    def missing(self, group):
        arrivals = self._arrivals(group)
        return (each for each in self._accepted if each not in arrivals and self._is_owed(each, group))

    def _reports_loss(self, check):
        return any(kind in _LOSS_FINDINGS for each in self._events[check] for kind, _ in each.detail)

    def _reports_success(self, message, reader):
        if (machines := self._promised.get(message)) is None:
            return False
        if reader.machine in machines and reader.kind not in (*_COMPETING, "durable"):
            machines = [reader.machine]
        return all((message, each) in self._acknowledged for each in machines)

    def _losses(self, group):
        reader = group[0]
        for message in self.missing(group):
            cause = self._excuses.cause_of_loss(message, group)
            gaps = [each for each in self._events[reader.name, "gap"] if each.at_s >= self._tried[message].at_s]
            if self._reports_success(message, reader):
                yield "false receipt", message, "it never arrived"
            elif not (self._reports_loss("check") or self._reports_loss("later check")):
                yield "silent loss", message, f"no `check` reports it; permitted cause: {cause}"
            elif cause is None:
                yield "needless loss", message, "it neither expired nor met a bound"
            elif reader.kind in _WITH_GAPS and not gaps:
                yield "loss without a gap", message, cause
            elif self._events["later check"] and not self._reports_loss("later check"):
                yield "forgotten loss", message, "`check` stopped reporting it before anyone accepted it"

    def _order(self, group):
        if group[0].kind == "shared":  # MQTT gives a shared subscription no order
            return
        latest = defaultdict(int)
        for message in self._arrivals(group):
            sender, number = message
            is_ordered = self._actors[sender].kind == "mqtt0" or self._is_owed(message, group)
            if number < latest[sender] and is_ordered and not self._excuses.may_be_repaired(message, group):
                overtaker_s = self._tried[sender, latest[sender]].at_s
                overlaps = self._actors[sender].is_concurrent and overtaker_s <= self._accepted[message]
                yield "concurrent " * overlaps + "disorder", message, f"it arrived after #{latest[sender]}"
            latest[sender] = max(number, latest[sender])

    def _repeats(self, group):
        before = {}
        for event in self._got(group):
            if (first := before.get(event.message)) and not self._excuses.may_repeat(first, event):
                yield "repeat", event.message, f"it arrived at {first.at_s:.3f} s and at {event.at_s:.3f} s"
            before[event.message] = event

    def _early_receipts(self, group):
        if group[0].kind in ("listener", "program"):
            for message, at_s in self._arrivals(group).items():
                if self._acknowledged.get((message, group[0].machine), math.inf) < at_s:
                    if self._is_owed(message, group):
                        yield "early receipt", message, f"it was handled only at {at_s:.3f} s"

    def _delays(self, group):
        """A message may queue behind others, so only a pause in which the reader gets nothing counts."""
        before_s = -math.inf
        for message, at_s in self._arrivals(group).items():
            since_s, before_s = max(before_s, self._tried[message].at_s), at_s
            if self._tried[message].at_s < self._deadline_s < at_s and self._is_owed(message, group):
                yield "late", message, f"it arrived at {at_s:.1f} s, over a minute after healing"
            elif at_s - since_s > PROMPT_S and group[0].kind != "capture":
                if not self._excuses.may_wait(message, group, since_s - HEALING_S, since_s + PROMPT_S):
                    yield "delay", message, f"it took until {at_s:.1f} s, although no fault was on its path"

    def _rights(self):
        for event in self._events["got"]:
            reader, message = self._actors[event.who], event.message
            sender = self._actors.get(message[0]) if message else None
            if message is None and reader.is_retained and not reader.kind.endswith("spy"):
                continue
            if reader.kind.endswith("spy"):
                yield Breach(f"forbidden: {reader.kind}", str(event))
            elif sender is None or sender.channel != reader.channel or (message[1] and message not in self._tried):
                yield Breach(f"wrong message: {reader.kind}", str(event))
            elif message[1] and self._excuses.knew_of_removal(message, reader):
                yield Breach(f"forbidden: removed {reader.kind}", str(event))

    def agreement(self, at_s):
        def latest(what):
            return {each.who: each.detail for each in self._events[what] if each.at_s <= at_s}

        for number, absent in latest("absent").items():
            if absent:
                yield Breach("disagreement: members", f"machine {number} does not see {absent} up")
        copies = defaultdict(dict)
        for each in self._plan.readers:
            if each.kind == "capture" and each.machine not in self._excuses.removed:
                got = [message for message, got_s in self._arrivals([each]).items() if got_s <= at_s]
                copies[each.channel][each.name] = frozenset(m for m in got if not self._excuses.is_disowned(m))
        for same in copies.values():
            if len(set(same.values())) > 1:
                yield Breach("disagreement: copies", str({name: len(each) for name, each in same.items()}))
        for channel in dict.fromkeys(each.channel for each in self._plan.senders if each.is_retained):
            values = {n: "no answer" if each is None else each.get(channel) for n, each in latest("values").items()}
            if len(set(values.values())) > 1 or "no answer" in values.values():
                yield Breach("disagreement: values", f"{channel}: {values}")
            elif values:
                yield from self._value(channel, values[0], at_s)

    def _value(self, channel, value, at_s):
        if not self._excuses.may_be_current(channel, value):
            yield Breach(f"outdated {channel.rstrip('0123456789')}", f"{channel} is {value}")
        for reader in self._plan.readers:
            if reader.channel == channel and "watcher" in reader.kind and reader.machine not in self._excuses.removed:
                # A reader forgets its value when it subscribes anew, and the event has no message.
                seen = [*self._events[reader.name, "subscribed"], *self._events[reader.name, "got"]]
                last = sorted((each for each in seen if each.at_s <= at_s), key=lambda each: each.at_s)[-1]
                if last.message != value and not self._excuses.was_restored_since(last):
                    yield Breach(f"disagreement: {reader.kind}", f"{reader.name} has {last.message}, not {value}")

    def _recovery(self):
        for event in (*self._events["refused"], *self._events["unfinished"]):
            sender = self._actors[event.who]
            if event.at_s >= self._deadline_s and self._excuses.has_readers(sender):
                yield Breach(f"no recovery: {sender.kind}", str(event))
        for event in self._events["last check"]:
            for kind, text in event.detail:
                if not self._excuses.is_true_finding(kind, text):
                    yield Breach(f"check stays red: {kind}", f"machine {event.who}: {text}")
