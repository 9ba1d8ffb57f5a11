"""The checker, on an MQTT message that comes to the seat of an ended program while the disk of its node is full."""

import pytest

from dep2p import Lagged
from tests.simulation.contract_setup import FIRST, ONE, TWO, rules_broken
from tests.simulation.history import Fault
from tests.simulation.loss_reports import EXPIRY, SEAT, Report
from tests.simulation.plan import Actor, Step

FULL, CUT = Fault(Step(0, "full-disk", 1), 0, 20), Fault(Step(0, "power-cut", 1), 15, 25)
GAP = 30, "r", "gap", None, Lagged(1)
REPORT = 900, 1, "losses", None, {Report(SEAT): 1}
OF_NEIGHBOUR = (3, "fast", "subscribed"), (3, "fast", "got", ONE), (4, "fast", "got", TWO)


def judge(events, faults, *, sender="mqtt1", left_s=10, **shape):
    away = [(left_s, "r", "interrupted"), (30, "r", "subscribed")]
    return rules_broken([FIRST, *away, *events], faults, senders=(Actor("s", sender, 0, "topic0"),), **shape)


@pytest.mark.parametrize(
    ("events", "rules"),
    [
        ([GAP, REPORT], []),
        ([GAP], ["silent loss"]),
        ([GAP, (900, 1, "losses", None, {Report(EXPIRY): 1})], ["silent loss"]),
        ([REPORT], ["loss without a gap"]),
    ],
)
def test_the_loss_needs_its_gap_and_its_report(events, rules):
    assert judge(events, [FULL, CUT]) == rules


@pytest.mark.parametrize(
    "faults",
    [
        [FULL],
        [CUT],
        [Fault(Step(0, "full-disk", 0), 0, 20), CUT],
        [Fault(Step(0, "full-disk", 1), 0, 9), CUT],
        [Fault(Step(0, "full-disk", 1), 16, 28), CUT],
        [FULL, Fault(Step(0, "power-cut", 0), 15, 25)],
    ],
)
def test_the_loss_needs_a_full_disk_and_then_a_restart_of_that_node(faults):
    assert judge([GAP, REPORT], faults) == ["needless loss"]


def test_a_program_that_ends_with_its_node_may_lose_nothing():
    assert judge([GAP, REPORT], [FULL, CUT], left_s=15) == ["needless loss"]


def test_a_publish_with_a_receipt_waits_at_its_author():
    assert judge([GAP, REPORT], [FULL, CUT], sender="publish") == ["needless loss"]


@pytest.mark.parametrize(
    ("kind", "room_s", "rules"),
    [("stop", 21, []), ("stop", 19, ["needless loss"]), ("kill", 16, []), ("kill", 13, ["needless loss"])],
)
@pytest.mark.parametrize("has_neighbour", [False, True])
def test_a_disk_that_has_room_again_excuses_only_a_kill_before_the_retry(has_neighbour, kind, room_s, rules):
    faults = [Fault(Step(0, "full-disk", 1), 0, room_s), Fault(Step(0, kind, 1), 20, 25)]
    if has_neighbour:
        readers = Actor("r", "program", 1, "topic0"), Actor("fast", "program", 1, "topic0")
        assert judge([GAP, REPORT, *OF_NEIGHBOUR], faults, left_s=20, readers=readers) == rules
    else:
        assert judge([GAP, REPORT], faults) == rules
