"""The checker, on histories written by hand."""

import pytest

from tests.simulation.contract import breaches_of
from tests.simulation.history import Event, Fault, History
from tests.simulation.plan import Actor, Plan, Step

ONE, TWO = ("s", 1), ("s", 2)
SENT = [(1, "s", "tried", ONE, 0), (1, "s", "accepted", ONE), (2, "s", "tried", TWO, 0), (2, "s", "accepted", TWO)]
FIRST, SECOND = (3, "r", "got", ONE), (4, "r", "got", TWO)
ACKNOWLEDGED = [(1, "s", "receipts", ONE, [1]), (2, "s", "receipt", ONE, (1, "acknowledged", ""))]
REPORTED = (900, 0, "check", None, [("failed", "")])
GAP = (4, "r", "gap")
LONG_OUTAGE, STRANGERS_OUTAGE = (Fault(Step(0, "kill", machine), 0, 400) for machine in (1, 2))


@pytest.mark.parametrize(
    ("rule", "events", "faults"),
    [
        (None, [FIRST, SECOND], []),
        ("silent loss", [SECOND], []),
        ("silent loss", [SECOND, GAP], [LONG_OUTAGE]),
        ("needless loss", [SECOND, GAP, REPORTED], []),
        ("loss without a gap", [SECOND, REPORTED], [LONG_OUTAGE]),
        (None, [SECOND, GAP, REPORTED], [LONG_OUTAGE]),
        ("forgotten loss", [SECOND, GAP, REPORTED, (1_800, 0, "later check", None, [])], [LONG_OUTAGE]),
        ("false receipt", [*ACKNOWLEDGED, SECOND, GAP, REPORTED], [LONG_OUTAGE]),
        ("false receipt", [(1, "s", "receipts", ONE, []), SECOND], []),
        ("early receipt", [*ACKNOWLEDGED, FIRST, SECOND], []),
        ("disorder", [SECOND, (5, "r", "got", ONE)], []),
        ("repeat", [FIRST, SECOND, (6, "r", "got", TWO)], []),
        (None, [FIRST, SECOND, (5, "r", "interrupted"), (6, "r", "got", TWO)], []),
        ("repeat", [FIRST, SECOND, (50, "r", "interrupted"), (51, "r", "got", TWO)], []),
        ("delay", [FIRST, (40, "r", "got", TWO)], [STRANGERS_OUTAGE]),
        (None, [FIRST, (410, "r", "got", TWO)], [LONG_OUTAGE]),
        ("late", [FIRST, (460, "operator", "deadline"), (470, "r", "got", TWO)], [LONG_OUTAGE]),
        ("wrong message", [FIRST, SECOND, (5, "r", "got", ("damaged", 0))], []),
        ("check stays red", [FIRST, SECOND, (900, 0, "last check", None, [("store", "")])], []),
    ],
)
def test_a_history_breaks_exactly_its_rule(rule, events, faults):
    senders, readers = (Actor("s", "publish", 0, "topic0"),), (Actor("r", "program", 1, "topic0"),)
    history = History(Plan(0, machines=3, hubs=3, senders=senders, readers=readers))
    history.events, history.faults = [Event(*each) for each in (*SENT, *events)], faults
    assert [each.kind.partition(":")[0] for each in breaches_of(history)] == ([rule] if rule else [])
