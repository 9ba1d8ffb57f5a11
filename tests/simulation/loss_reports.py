"""Matches lost messages with what the operator was told. A report names place and cause, and counts once. Pure."""

from collections import Counter
from typing import NamedTuple

EXPIRY, OUTBOX_BOUND, SESSION_BOUND = "expiry", "the outbox's bound", "the session's bound"
RIGHTS, RETENTION, REJECTION = "a lost right", "retention", "the handler rejects it"
SIZE = "the receiver's size limit"
SEAT = "a seat that had no room on disk, or looks like another"


class Report(NamedTuple):
    """Stands for one message in `dep2p outbox ls --failed` or `dep2p losses`, while `check` points there."""

    cause: str
    receiver: int | None = None
    name: str = ""
    """Its topic or handler."""


OVERFLOW = Report("the list of failed messages is full")


def cause_in(state, reason):
    """Return the cause that a receipt or a report gives."""
    if "backlog_bytes_max" in reason:
        return SESSION_BOUND
    if "backlog of a slow subscription" in reason:
        return SEAT
    if "message_bytes_max" in reason:
        return SIZE
    if REJECTION in reason:
        return REJECTION
    if "retention" in reason:
        return RETENTION
    if state != "expired" and any(each in reason for each in ("right", "may not", "not allowed")):
        return RIGHTS
    return EXPIRY if state == "expired" else OUTBOX_BOUND if "share of the outbox" in reason else reason


class LossReports:
    def __init__(self, events, rules_for):
        self._rules_for = rules_for
        self._counts = {each.who: each.detail for each in events}
        self._used = Counter()

    def take(self, sender, group, receivers, causes):
        """Use up a report that fits the loss of one message, and return whether there was one."""
        # The outbox names its own node if it could not ask who subscribes, or keeps a message for its programs.
        ways = [(sender.machine, each) for each in (*receivers, sender.machine)]
        ways += [(each, each) for each in receivers if sender.is_mqtt]
        for cause in causes:
            if cause == SESSION_BOUND:
                sites = [*receivers, *[sender.machine] * (group[0].kind == "shared")]
                fitting = [(each, Report(cause), None) for each in sites]
            elif cause == RETENTION:
                fitting = [(group[0].machine, Report(cause), None)]
            elif cause == SEAT:
                fitting = [(group[0].machine, Report(cause), group[0])]
            else:  # it is lost for all readers on the receiver
                fitting = [(one, Report(cause, other, sender.address), group[0]) for one, other in ways]
                for machine in dict.fromkeys(one for one, _ in ways):
                    if OVERFLOW in (counts := self._counts.get(machine, {})):
                        if "counted-losses" not in self._rules_for(group[0]):
                            return True
                        sums = (each for each in counts if each.receiver is None and each != OVERFLOW)
                        fitting += [(machine, each, group[0]) for each in sums]
            for key in fitting:
                if self._used[key] < self._counts.get(key[0], {}).get(key[1], 0):
                    self._used[key] += 1
                    return True
        return False

    def take_at_node(self, reader):
        """The same for a message that another reader has confirmed, so that only their node can count it."""
        for report, count in self._counts.get(reader.machine, {}).items():
            key = reader.machine, report, reader
            if report.receiver is None and report != OVERFLOW and self._used[key] < count:
                self._used[key] += 1
                return True
        return False

    def listed(self, sender):
        """Return how many of a sender's messages its machine lists as lost, for each receiver."""
        found = Counter()
        for report, count in self._counts.get(sender.machine, {}).items():
            if report.name == sender.address:
                found[report.receiver] += count
        return found
