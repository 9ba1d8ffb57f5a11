"""What `test_contract.py` shares with other tests."""

from tests.simulation.contract import breaches_of
from tests.simulation.features import RULES
from tests.simulation.history import Event, History
from tests.simulation.plan import Actor, Plan

ONE, TWO = ("s", 1), ("s", 2)
SENT = [(1, "s", "tried", ONE, 0), (1, "s", "accepted", ONE), (2, "s", "tried", TWO, 0), (2, "s", "accepted", TWO)]
FIRST, SECOND = (3, "r", "got", ONE), (4, "r", "got", TWO)


def rules_broken(events, faults, **shape):
    senders, readers = (Actor("s", "publish", 0, "topic0", ttl_s=300),), (Actor("r", "program", 1, "topic0"),)
    usual = {"machines": 3, "hubs": 3, "senders": senders, "readers": readers, "options": tuple(RULES)}
    history = History(Plan(0, **usual | shape))
    set_up = (-2, "r", "subscribed"), (-1, "operator", "began")
    history.events, history.faults = [Event(*each) for each in (*set_up, *SENT, *events)], faults
    return [each.kind.partition(":")[0] for each in breaches_of(history)]
