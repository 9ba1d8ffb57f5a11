"""A program that embeds a node without a data directory, so that each of its runs is a new member, and its rules. Pure.

- A run that keeps running gets each reliable message of a publisher that knew it, once and in order. If it was away for
  over five minutes, or the message has expired or met a bound, it gets a gap instead. After a day it is forgotten.
- Once a publisher has noticed the end of a run, no receipt names it.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from tests.simulation.paths import HEALING_S, NEWS_S
from tests.simulation.plan import DAY_S, DEPARTURES, ROLLBACKS

_KEPT_S = 300.0


def add_to(draft):
    """An embedded subscriber without a data directory is cut off, killed and restarted, and so are its publishers."""
    rng, (source, other) = draft.rng, draft.machines(2)
    senders = [draft.publisher(source)]
    if rng.random() < 0.4:
        senders.append(draft.sender("publish", other, senders[0].channel, is_concurrent=rng.random() < 0.5))
    lasting = draft.subscriber(rng.choice([source, other]), senders[0])
    if len(senders) > 1:
        draft.alter(lasting, only_topic="")
    reader, at_s = draft.reader("transient", draft.new_machine(), senders[0]), rng.uniform(3, 35)
    for _ in range(rng.randint(1, 3)):
        kind, target, lasts_s = rng.choice(
            [
                ("partition", reader.machine, rng.choice([4, 40, 90, 90, 360])),
                (rng.choice(["one-way", "freeze"]), reader.machine, rng.choice([15, 60])),
                ("partition", source, rng.choice([40, 90])),
                (rng.choice(["stop", "kill", "power-cut"]), source, rng.choice([1, 15, 60])),
                (rng.choice(["crash", "deploy"]), reader, rng.choice([1, 15, 150])),
            ]
        )
        draft.step(at_s, kind, target, lasts_s)
        for sender in senders:
            draft.send_around(sender, at_s, lasts_s)
            draft.send(sender, at_s + 0.9 * lasts_s, at_s + lasts_s + rng.uniform(0, 1))
        at_s += lasts_s * rng.choice([0.5, 1]) + rng.choice([0.5, 5, 40])


class _Run(NamedTuple):
    subscribed_s: float
    ended_s: float
    next_s: float
    """When the next run started."""


class TransientRules:
    def __init__(self, plan, events, excuses):
        self._plan, self._events, self._excuses, self._paths = plan, events, excuses, excuses.paths
        self._tried = {each.message: each.at_s for each in events["tried"]}
        self._readers = [each for each in plan.readers if each.kind == "transient"]

    def _runs(self, reader):
        def after(what, at_s):
            return min((each.at_s for each in self._events[reader.name, what] if each.at_s >= at_s), default=math.inf)

        for each in self._events[reader.name, "subscribed"]:
            ended_s = after("ending", each.at_s)
            yield _Run(each.at_s, ended_s, after("starting", ended_s))

    def _senders(self, reader):
        """Leave out those that lose what they know with their disk, their identity or their rights."""
        changed = self._plan.targets_of(*ROLLBACKS, *DEPARTURES, "replace", "rights")
        return [each for each in self._plan.senders if each.channel == reader.channel and each.machine not in changed]

    def _noted(self, reader, run, what):
        return [each for each in self._events[reader.name, what] if run.subscribed_s <= each.at_s < run.next_s]

    def _known_s(self, sender, run):
        """Return by when a sender's node must know a run. A leaf learns the readers of a topic when it publishes."""
        everyone = set(range(self._plan.machines))
        known_s = self._paths.due_s(everyone, run.subscribed_s)
        if self._plan.is_leaf(sender.machine):
            accepted_s = (each.at_s for each in self._events[sender.name, "accepted"])
            known_s = max(known_s, self._paths.due_s(everyone, min(accepted_s, default=math.inf)))
        return known_s

    def _missing(self, reader, run):
        """Yield the messages that a run lacks, although it was known before and ran for long enough afterwards."""
        got, everyone = {each.message for each in self._noted(reader, run, "got")}, set(range(self._plan.machines))
        for sender in self._senders(reader):
            known_s = self._known_s(sender, run)
            for accepted in self._events[sender.name, "accepted"]:
                message, due_s = accepted.message, self._paths.due_s(everyone, accepted.at_s, HEALING_S)
                if message not in got and known_s <= self._tried[message] and due_s <= run.ended_s:
                    leaps = self._paths.during(self._tried[message] - HEALING_S, due_s, ["absence"])
                    if sum(each.step.amount for each in leaps) < DAY_S:
                        yield message

    def _may_be_lost(self, message, reader):
        """Whether it may have expired or met a bound, or the run may have been away for longer than copies are kept."""
        everyone, tried_s = set(range(self._plan.machines)), self._tried[message]
        since_s = min(tried_s, self._paths.broken_since_s(everyone, tried_s))
        is_long = self._paths.due_s(everyone, tried_s) - HEALING_S - since_s >= _KEPT_S - HEALING_S / 2
        has_no_room = any(self._paths.during(since_s, tried_s + NEWS_S, ["full-disk", "small-disk"]))
        return is_long or has_no_room or bool(self._excuses.causes_of_loss(message, (reader,)))

    def is_settled(self):
        return not any(any(self._losses(each, run)) for each in self._readers for run in self._runs(each))

    def breaches(self):
        """Yield the kind, the text and the message of each."""
        for reader in self._readers:
            for run in self._runs(reader):
                for rule in (self._losses, self._order, self._receipts):
                    for name, message, text in rule(reader, run):
                        sent = "{}#{}, sent at {:.3f} s".format(*message, self._tried[message])
                        yield f"{name}: {self._plan.actors[message[0]].kind} to transient", f"{sent}: {text}", message

    def _losses(self, reader, run):
        gaps = self._noted(reader, run, "gap")
        for count, message in enumerate(sorted(self._missing(reader, run), key=self._tried.get, reverse=True), 1):
            told = sum(each.detail.count for each in gaps if each.at_s >= self._tried[message])
            if told < count:
                yield "loss without a gap", message, f"{count} were lost from then on, and gaps count {told}"
            elif not self._may_be_lost(message, reader):
                yield "needless loss", message, "its run was back within five minutes"

    def _order(self, reader, run):
        names, before, latest = {each.name for each in self._senders(reader)}, {}, defaultdict(int)
        for got in (each for each in self._noted(reader, run, "got") if each.message[0] in names):
            sender, number = message = got.message
            is_accepted = any(each.message == message for each in self._events[sender, "accepted"])
            if message in before:
                if not (self._excuses.was_resent(got) or self._excuses.may_be_replayed(message, (reader,))):
                    yield "repeat", message, f"it arrived at {before[message]:.3f} s and at {got.at_s:.3f} s"
            elif number < latest[sender] and is_accepted and not self._excuses.may_be_replayed(message, (reader,)):
                yield "disorder", message, f"it arrived after #{latest[sender]}"
            before[message], latest[sender] = got.at_s, max(number, latest[sender])

    def _receipts(self, reader, run):
        noticed_s = self._paths.due_s(set(range(self._plan.machines)), run.ended_s, HEALING_S)
        for sender in self._senders(reader):
            for each in self._events[sender.name, "receipts"]:
                if noticed_s < self._tried[each.message] and each.at_s < run.next_s and reader.machine in each.detail:
                    yield "receipt for an ended run", each.message, f"that run ended at {run.ended_s:.1f} s"
