"""The history check: a few seeds in virtual time, and proof that each of its rules can fail.

`python -m bench.history --first SEED --seeds 1 --verbose` shows one seed in detail.
"""

import pytest
import trio

from bench.history.checker import Event, Fault, Flow, History, ReportedLoss, check
from bench.history.scenario import Scenario
from bench.history.virtual import run_seed
from dep2p.protocols.delivery.wire import EPOCH_BYTES

STORE = (0, "queues.sqlite")
FLOW = Flow("orders", 1, 2, ("a",), (STORE,))


def history_of(*, missing=(), faults=(), reports=()):
    """One message a second for a minute, each handled at once, except the missing ones."""
    events = [
        Event(second, what, "orders", "a", b"%d" % second)
        for second in range(60)
        for what in ("tried", "accepted", "handled")
        if what != "handled" or second not in missing
    ]
    return History((FLOW,), events, list(faults), list(reports), ended_s=60.0)


FLIP = Fault("a flip", 20.0, 22.0, struck_s=21.0, damaged=(STORE,))
RESTORE = Fault("a restore", 20.0, 22.0, struck_s=21.0, restored=(STORE,), copied_s=17.5)
REPORT = ReportedLoss(23.0, STORE, 1)


@pytest.mark.parametrize(
    ("missing", "fault", "reports", "violations"),
    [
        ([19], FLIP, [REPORT], []),
        ([19], FLIP, [], ["silent loss: orders a, accepted at 19.00 s"]),
        ([18, 19], FLIP, [REPORT], ["silent loss: orders a, accepted at 19.00 s"]),
        ([19], FLIP, [ReportedLoss(23.0, (1, "queues.sqlite"), 1)], ["silent loss: orders a, accepted at 19.00 s"]),
        ([22], FLIP, [REPORT], ["lost after the last fault: orders a, accepted at 22.00 s"]),
        ([18, 19], RESTORE, [], []),
        ([17], RESTORE, [], ["silent loss: orders a, accepted at 17.00 s"]),
        ([22], RESTORE, [], ["lost after the last fault: orders a, accepted at 22.00 s"]),
    ],
)
def test_a_message_may_be_lost_only_to_a_restore_or_with_a_report(missing, fault, reports, violations):
    assert check(history_of(missing=missing, faults=[fault], reports=reports)).violations == violations


def test_a_payload_that_nobody_sent_is_a_violation():
    history = history_of()
    history.events.append(Event(30.0, "handled", "orders", "a", b"pay 9000"))
    assert check(history).violations == ["wrong payload: ('orders', 'a', b'pay 9000')"]


def test_a_history_that_lacks_an_event_is_a_violation():
    history = history_of(faults=[FLIP])
    history.events.append(Event(30.0, "accepted", "orders", "a", b"x"))
    assert check(history).violations == ["incomplete history: accepted, but never tried: ('orders', 'a', b'x')"]


@pytest.mark.parametrize(("until_s", "violations"), [(32.0, []), (33.0, ["pause: orders a for 11.0 s after: a flip"])])
def test_a_pause_counts_from_the_end_of_its_fault(until_s, violations):
    history = history_of(missing=range(20, int(until_s)), faults=[FLIP])
    history.events += [Event(until_s, "handled", "orders", "a", b"%d" % each) for each in range(20, int(until_s))]
    assert check(history).violations == violations


@pytest.mark.long_except("2-3")
@pytest.mark.parametrize(("seed", "faults"), [(2, 3), (6, 2)])
def test_three_nodes_keep_their_promises(seed, faults):
    verdict = check(run_seed(seed, faults))
    assert verdict.violations == []
    assert verdict.counts["accepted"] > 50


@pytest.mark.long
def test_without_checksums_a_flipped_bit_reaches_a_handler(monkeypatch):
    monkeypatch.setattr("dep2p.calls.app_outbox.app_outbox.row_sum", lambda *_row: 0)
    kinds = {each.partition(":")[0] for each in check(run_seed(1, 1)).violations}
    assert kinds == {"wrong payload", "silent loss"}


@pytest.mark.long
def test_without_fresh_epochs_a_restored_sender_loses_new_messages(monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.context.DeliveryContext.new_epoch", lambda _self: bytes(EPOCH_BYTES))
    assert any(each.startswith("lost after the last fault: reliable") for each in check(run_seed(18, 1)).violations)


@pytest.mark.long
def test_keys_flow_soon_after_the_correction_of_a_clock_by_which_every_certificate_had_expired(monkeypatch):
    async def start_a_month_ahead(scenario, node, fault):
        driver = scenario._driver
        await driver.stop_node(node, kill=True)
        driver.set_clock(node, 30 * 86_400.0)
        await driver.start_node(node)
        await trio.sleep(19)
        driver.set_clock(node, 0.0)
        fault.damaged, fault.struck_s = ((node, "delivery.sqlite"),), trio.current_time()

    monkeypatch.setattr(Scenario, "_flip_in_app", start_a_month_ahead)
    history = run_seed(1, 1)
    assert history.faults[0].ended_s - history.faults[0].began_s >= 19
    assert check(history).violations == []
