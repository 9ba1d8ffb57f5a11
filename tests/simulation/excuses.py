"""The exceptions that the contract makes, each derived from the faults and calls of a history. Pure."""

import math
from collections import Counter

from dep2p.base.limits import Limits
from tests.simulation.plan import (
    DAY_S,
    DEFAULT_TTL_S,
    LARGE_TOPOLOGIES,
    NETWORK_FAULTS,
    SMALL_BACKLOG_BYTES,
    SMALL_OUTBOX_ITEMS,
)

_NEWS_S = 5.0
"""The time that a subscription, a confirmation or a removal gets to spread while nothing is broken."""
_RECOVERY_S = 60.0
_MQTT_TTL_S = 30 * DAY_S
_LIMITS = Limits()


class Excuses:
    def __init__(self, history, events, tried, accepted):
        self._plan, self._actors, self._faults = history.plan, history.plan.actors, history.faults
        self._events, self._tried, self._accepted = events, tried, accepted
        self.removed = {each.step.machine for each in self._faults if each.step.kind == "removal"}
        self._resent = {each.message for each in events["resent"]}
        self._items, self._bytes = Counter(), 0
        for (name, _), event in tried.items():
            self._items[self._actors[name].machine] += 1
            self._bytes += (event.detail or 0) + 400

    def _during(self, from_s, until_s=math.inf, kinds=None):
        found = (each for each in self._faults if each.began_s <= until_s and from_s <= each.ended_s)
        return [each for each in found if kinds is None or each.step.kind in kinds]

    def _captures(self, reader):
        """Return the machines whose copies a capture or a durable name depends on."""
        same = [each for each in self._plan.readers if (each.kind, each.channel) == ("capture", reader.channel)]
        return [each.machine for each in same] if reader.kind in ("capture", "durable") else []

    def _stores(self, group):
        """Return the machines that keep a message for these readers after its sender has let go."""
        reader = group[0]
        if reader.kind == "worker":
            return [reader.peer]
        return self._captures(reader) or [each.machine for each in group if each.is_mqtt]

    def _spread_s(self, at_s):
        """Return when all members know of something that happened at ``at_s``."""
        known_s = at_s + _NEWS_S
        for fault in self._faults:
            if not fault.step.actor and fault.step.kind != "removal" and fault.began_s <= known_s:
                known_s = max(known_s, fault.ended_s + _RECOVERY_S)
        return known_s

    def is_disowned(self, message):
        return self._actors[message[0]].machine in self.removed

    def is_void(self, message, group):
        """Whether nothing is owed: a member was removed, the reader had left, or the disk that held it is gone."""
        sender, tried_s = self._actors[message[0]], self._tried[message].at_s
        stores = self._stores(group)
        if self.removed & {sender.machine, *stores, *(each.machine for each in group)}:
            return True
        for fault in self._during(tried_s, kinds=["snapshot"]):
            is_newer = fault.step.machine == sender.machine and self._accepted.get(message, math.inf) >= fault.began_s
            if is_newer or fault.step.machine in stores:
                return True
        return all(self._has_left(each, tried_s) or self._stays_away(each, sender, tried_s) for each in group)

    def _stays_away(self, reader, sender, tried_s):
        """Whether a subscriber had been out of reach for longer than both an hour and the message's time to live."""
        if reader.kind != "program" and not reader.is_mqtt:
            return False
        longest_s = max(_LIMITS.pubsub_absent_subscriber_s, _MQTT_TTL_S if sender.is_mqtt else sender.ttl_s or 0)
        absences = self._during(-math.inf, tried_s - longest_s, ["absence"])
        return reader.machine != sender.machine and any(tried_s <= self._spread_s(each.ended_s) for each in absences)

    def _has_left(self, reader, tried_s):
        if reader.kind == "session":  # it lives in its server's memory, and a reset reports its end
            resets = [each for each in self._events[reader.name, "reset"] if each.at_s >= tried_s - _NEWS_S]
            return bool(resets and self._during(tried_s - _RECOVERY_S))
        if reader.kind not in ("program", "shared"):
            return False
        return any(tried_s <= self._spread_s(each.at_s) for each in self._events[reader.name, "subscribed"][1:])

    def _may_be_full(self, sender):
        """Whether enough was sent to reach a bound, of which an absent reader gets seven eighths."""
        if "small-limits" in self._plan.options:
            return self._items[sender.machine] > SMALL_OUTBOX_ITEMS * 7 // 8 or self._bytes > SMALL_BACKLOG_BYTES
        is_counted = not sender.is_mqtt and (sender.ttl_s or DEFAULT_TTL_S) <= DEFAULT_TTL_S
        return is_counted and self._items[sender.machine] > _LIMITS.delivery_queue_items_max * 7 // 8

    def cause_of_loss(self, message, group):
        sender, tried_s = self._actors[message[0]], self._tried[message].at_s
        if sender.kind in ("put", "push"):
            return None
        faults = self._during(tried_s - _RECOVERY_S)
        waited_s = max((each.ended_s + _RECOVERY_S - tried_s for each in faults), default=0.0)
        waited_s += sum(abs(each.step.amount) for each in faults if each.step.kind == "clock")
        waited_s += len(self._tried) * group[0].work_s
        if waited_s >= (_MQTT_TTL_S if sender.is_mqtt else sender.ttl_s or DEFAULT_TTL_S):
            return "expiry"
        return "a bound" if self._may_be_full(sender) else None

    def may_be_repaired(self, message, group):
        """Whether one copy may have lost the message, and fetched it from another later."""
        is_plain = self._actors[message[0]].kind == "mqtt0"
        return len(self._captures(group[0])) > 1 and bool(is_plain or self.cause_of_loss(message, group))

    def may_repeat(self, first, second):
        sender, reader = self._actors[first.message[0]], self._actors[first.who]
        if sender.kind == "mqtt1" and first.message in self._resent:
            return True
        restored = self._during(self._tried[first.message].at_s, second.at_s, ["snapshot"])
        if {each.step.machine for each in restored} & {sender.machine, reader.machine, *self._stores([reader])}:
            return True
        if reader.kind == "capture" or sender.kind == reader.kind == "mqtt2":
            return False
        # A program confirms a burst at once, and a session's token moves with the next push.
        busy_s = first.at_s
        for each in self._events[reader.name, "got"]:
            if busy_s < each.at_s < busy_s + 1:
                busy_s = each.at_s
        stuck = [each.ended_s for each in self._during(first.at_s, busy_s + 1, ["stuck"])]
        confirmed_s = math.inf if reader.kind == "session" else self._spread_s(max([busy_s, *stuck]))
        until_s = min(second.at_s, confirmed_s)
        if reader.kind in ("worker", "shared"):  # to its broker, a worker that is cut off has crashed
            return bool(self._during(self._tried[first.message].at_s - _RECOVERY_S, until_s))
        return any(first.at_s <= each.at_s <= until_s for each in self._events[reader.name, "interrupted"])

    def may_wait(self, message, group, from_s, until_s):
        """Whether a fault was on the message's own path, or its sender was at a bound."""
        sender, plan = self._actors[message[0]], self._plan
        path = {sender.machine, *self._stores(group), *(each.machine for each in group)}
        is_local = len(path) == 1
        is_indirect = plan.topology in LARGE_TOPOLOGIES or any(
            plan.is_hidden(each) or plan.is_leaf(each) for each in path
        )
        if is_indirect and not is_local:
            path |= set(range(plan.hubs))
        for step in (each.step for each in self._during(from_s, until_s)):
            if step.actor:
                is_on_path = step.actor in (sender.name, *(each.name for each in group))
            elif step.kind in NETWORK_FAULTS:
                is_on_path = not is_local and (min(path) < plan.hubs if step.kind == "uplink" else step.machine in path)
            else:
                is_on_path = step.machine in path or step.kind == "absence"  # its leaps pause every machine
            if is_on_path:
                return True
        return self._may_be_full(sender)

    def knew_of_removal(self, message, reader):
        """Whether another machine sent the message after it must have learnt that the reader's machine was removed."""
        removals = self._events[reader.machine, "removed"]
        if not removals or self.is_disowned(message) or self._during(removals[0].at_s, kinds=["snapshot"]):
            return False
        return self._tried[message].at_s > self._spread_s(removals[0].at_s)

    def was_restored_since(self, event):
        at_s = self._tried[event.message].at_s if event.message in self._tried else event.at_s
        return bool(self._during(at_s, kinds=["snapshot"]))

    def may_be_current(self, channel, value):
        """Whether no accepted write of the same sender has replaced a retained value. Number 0 is a will."""
        writes = [each for message, each in self._tried.items() if self._actors[message[0]].channel == channel]
        if any(self.is_disowned(each.message) for each in writes):
            return True
        if value is not None and value[1] == 0:  # its device is connected
            return False
        kept = dict(e.message for e in writes if e.message in self._accepted and not self.was_restored_since(e))
        current = [each for each in writes if each.message[1] >= kept.get(each.who, 0)]
        if value is None:
            return not kept or any(each.detail is None for each in current)
        return any(each.message == value for each in current)

    def has_readers(self, sender):
        """Whether a sender's calls must succeed after healing."""
        readers = [each for each in self._plan.readers if each.channel == sender.channel and "spy" not in each.kind]
        machines = {sender.machine, *[sender.peer] * sender.has_peer, *(each.machine for each in readers)}
        return bool(readers) and not machines & self.removed

    def is_true_finding(self, kind, text):
        """Whether `check` is right to keep a finding after healing."""
        queued = [each for each in self._plan.senders if each.channel.startswith("queue")]
        return kind == "no_consumer" and not all(map(self.has_readers, queued))
