"""The checker, on histories written by hand."""

import pytest

from dep2p import Lagged
from tests.simulation.contract_setup import FIRST, ONE, SECOND, TWO, rules_broken
from tests.simulation.features import RULES
from tests.simulation.history import BY_OLD_PROCESS, Fault
from tests.simulation.loss_reports import EXPIRY, OUTBOX_BOUND, OVERFLOW, Report
from tests.simulation.moving_channel import LATE_FINDING
from tests.simulation.plan import SMALL_OUTBOX_ITEMS, Actor, Step

ACKNOWLEDGED = [(1, "s", "receipts", ONE, [1]), (2, "s", "receipt", ONE, (1, "acknowledged", ""))]
CONFIRMED = [(2, "s", "receipts", TWO, [1]), (5, "s", "receipt", TWO, (1, "acknowledged", ""))]
UNASKED = [(1, "s", "receipts", ONE, [0, 0]), (2, "s", "receipt", ONE, (0, "acknowledged", ""))]
GAP = (4, "r", "gap", None, Lagged(1))
DEPLOYED = [(1.5, "r", "interrupted"), (9, "r", "subscribed")]
UNKNOWN = (5, "s", "receipt", ONE, (1, "unknown", ""))
REPEATED = [(5, "r", "interrupted"), (7, "r", "got", TWO)]
HELD_UP = [(6, "s", "tried", ("s", 3), 0), (50, "s", "accepted", ("s", 3)), (51, "r", "got", ("s", 3))]
LONG_OUTAGE, STRANGERS_OUTAGE = (Fault(Step(0, "kill", machine), 0, 400) for machine in (1, 2))
REBOOT = Fault(Step(0, "kill", 1), 0, 5)


def rebooted(back_s):
    return [(0, "r", "interrupted"), (back_s, "r", "subscribed")]


def reported(machine=0, cause=EXPIRY, receiver=1, name="data.topic0.s", count=1):
    return 900, machine, "losses", None, {Report(cause, receiver, name): count}


def overflowed(count):
    return 900, 0, "losses", None, {OVERFLOW: 1, Report("the list had no room"): count}


@pytest.mark.parametrize(
    ("rule", "events", "faults"),
    [
        (None, [FIRST, SECOND], []),
        ("silent loss", [SECOND, GAP], [LONG_OUTAGE]),
        ("needless loss", [SECOND, GAP, reported()], []),
        ("loss without a gap", [SECOND, reported()], [LONG_OUTAGE]),
        (None, [SECOND, GAP, reported()], [LONG_OUTAGE]),
        ("silent loss", [SECOND, GAP, reported(machine=2)], [LONG_OUTAGE]),
        ("silent loss", [SECOND, GAP, reported(receiver=2)], [LONG_OUTAGE]),
        ("silent loss", [SECOND, GAP, reported(name="other")], [LONG_OUTAGE]),
        ("silent loss", [SECOND, GAP, reported(cause=OUTBOX_BOUND)], [LONG_OUTAGE]),
        ("silent loss", [GAP, GAP, reported()], [LONG_OUTAGE]),
        ("loss without a gap", [GAP, reported(count=2)], [LONG_OUTAGE]),
        (None, [GAP, GAP, reported(count=2)], [LONG_OUTAGE]),
        ("needless loss", [SECOND, GAP, reported()], [STRANGERS_OUTAGE]),
        (None, [(1.5, "r", "interrupted"), (70, "r", "subscribed")], []),
        (None, [*DEPLOYED, (10, "r", "got", ONE)], []),
        ("needless loss", [*DEPLOYED, GAP], []),
        ("false failure", [FIRST, SECOND, ACKNOWLEDGED[0], UNKNOWN], []),
        (None, [FIRST, SECOND, ACKNOWLEDGED[0], UNKNOWN], [Fault(Step(0, "kill", 0), 3, 4)]),
        (
            "false failure",
            [FIRST, SECOND, ACKNOWLEDGED[0], (5, "s", "receipt", ONE, (1, "failed", "it has moved"))],
            [],
        ),
        ("false alarm", [FIRST, SECOND, (9, 0, "routine check", None, [("no_consumer", "")])], []),
        ("needless loss", [SECOND, GAP, (30, "r", "interrupted"), (31, "r", "subscribed")], []),
        ("needless loss", [*rebooted(30), (31, *SECOND[1:]), GAP], [REBOOT]),
        (None, rebooted(70), [REBOOT]),
        ("false receipt", [*ACKNOWLEDGED, SECOND, GAP, reported()], [LONG_OUTAGE]),
        ("false receipt", [(1, "s", "receipts", ONE, []), SECOND, GAP], []),
        (None, [*UNASKED, (3, "s", "receipt", ONE, (0, "expired", "")), SECOND, GAP, reported()], [LONG_OUTAGE]),
        (None, [*UNASKED, SECOND, GAP, reported()], [LONG_OUTAGE]),
        ("false receipt", [*UNASKED, UNASKED[1], SECOND, GAP, reported()], [LONG_OUTAGE]),
        ("early receipt", [*ACKNOWLEDGED, FIRST, SECOND], []),
        ("disorder", [SECOND, (5, "r", "got", ONE)], []),
        ("repeat", [FIRST, SECOND, (6, "r", "got", TWO)], []),
        (None, [FIRST, SECOND, (5, "r", "interrupted"), (6, "r", "got", TWO)], []),
        ("repeat", [FIRST, SECOND, (50, "r", "interrupted"), (51, "r", "got", TWO)], []),
        ("delay", [FIRST, (40, "r", "got", TWO)], [STRANGERS_OUTAGE]),
        (None, [FIRST, (5, "r", "interrupted"), (11, "r", "got", ONE), (19, "r", "got", TWO)], []),
        ("delay", [FIRST, (5, "r", "interrupted"), (6, "r", "got", ONE), (40, "r", "got", TWO)], []),
        (None, [FIRST, (410, "r", "got", TWO)], [LONG_OUTAGE]),
        ("late", [FIRST, (460, "operator", "deadline"), (470, "r", "got", TWO)], [LONG_OUTAGE]),
        ("false gap", [FIRST, SECOND, GAP], []),
        (None, [FIRST, SECOND, GAP, GAP], [LONG_OUTAGE]),
        ("false gap", [SECOND, *CONFIRMED, GAP, GAP, reported()], [LONG_OUTAGE]),
        ("false gap", [SECOND, GAP, GAP, GAP, reported()], [LONG_OUTAGE]),
        ("false loss", [FIRST, SECOND, reported()], [LONG_OUTAGE]),
        ("false loss", [SECOND, GAP, reported(count=2)], [LONG_OUTAGE]),
        ("silent loss", [GAP, GAP, overflowed(1)], [LONG_OUTAGE]),
        (None, [GAP, GAP, overflowed(2)], [LONG_OUTAGE]),
        (None, [], [Fault(Step(0, "removal", 1), 3, 4)]),
        ("needless loss", [SECOND, GAP], [Fault(Step(0, "removal", 1), 30, 31)]),
        ("needless loss", [SECOND, GAP, reported()], [Fault(Step(0, "clock", 0, amount=86_400), 1.5, 3)]),
        (None, [FIRST, SECOND, *REPEATED], [Fault(Step(0, "kill", 1), 5, 6)]),
        ("repeat", [FIRST, SECOND, *REPEATED], [Fault(Step(0, "stop", 1), 5, 6)]),
        ("publisher held up", [FIRST, SECOND, *HELD_UP], [Fault(Step(0, "stuck", 1, "r"), 5, 50)]),
        (None, [FIRST, SECOND, *HELD_UP], [Fault(Step(0, "full-disk", 0), 5, 50)]),
        ("silent rejection", [FIRST, SECOND, (4, "r", "rejected", TWO)], []),
        ("large store", [FIRST, SECOND, (900, 0, "stored", None, 40_000_000)], []),
        ("wrong message", [FIRST, SECOND, (5, "r", "got", ("damaged", 0))], []),
        ("check stays red", [FIRST, SECOND, (900, 0, "last check", None, [("store", "")])], []),
    ],
)
def test_a_history_breaks_exactly_its_rule(rule, events, faults):
    assert rules_broken(events, faults) == ([rule] if rule else [])


@pytest.mark.parametrize(("topology", "hubs", "is_needed"), [("nat", 1, True), ("nat", 2, False), ("lan", 1, False)])
def test_a_hub_excuses_a_long_delay_only_if_nothing_can_replace_it(topology, hubs, is_needed):
    actors = {"senders": (Actor("s", "publish", 3, "topic0"),), "readers": (Actor("r", "program", 2, "topic0"),)}
    events, outage = [FIRST, (150, "r", "got", TWO)], Fault(Step(0, "kill", 0), 0, 150)
    assert rules_broken(events, [outage], topology=topology, machines=4, hubs=hubs, **actors) == ["delay"] * (
        not is_needed
    )


@pytest.mark.parametrize(
    ("machine", "full_s", "is_allowed"), [(1, (0, 9), True), (1, (0, 4), False), (2, (0, 9), False)]
)
def test_qos_2_may_repeat_only_if_its_site_crashes_on_a_full_disk(machine, full_s, is_allowed):
    actors = {"senders": (Actor("s", "mqtt2", 0, "topic0"),), "readers": (Actor("r", "mqtt2", 1, "topic0"),)}
    faults = [Fault(Step(0, "full-disk", machine), *full_s), Fault(Step(0, "kill", machine), 7, 8)]
    assert rules_broken([FIRST, SECOND, (10, "r", "got", TWO)], faults, **actors) == ["repeat"] * (not is_allowed)


@pytest.mark.parametrize(("machine", "at_s", "is_owed"), [(1, 0.5, False), (1, 2.5, True), (2, 0.5, True)])
def test_a_busy_worker_leaves_when_its_site_stops_although_it_notices_later(machine, at_s, is_owed):
    events, stop = [(20, "r", "interrupted"), (31, "r", "subscribed")], Fault(Step(0, "stop", machine), at_s, 30)
    assert rules_broken(events, [stop], readers=(Actor("r", "shared", 1, "topic0"),)) == ["needless loss"] * is_owed


@pytest.mark.parametrize(("script", "rules"), [("r", []), ("", ["false gap"])])
def test_only_programs_of_one_name_may_share_a_gap(script, rules):
    readers = Actor("r", "program", 1, "topic0"), Actor("twin", "program", 1, "topic0", script=script)
    events = [FIRST, SECOND, (9, "r", "resumed"), (9, *GAP[1:]), (20, "twin", "subscribed")]
    assert rules_broken(events, [Fault(Step(0, "kill", 1), 7, 8)], readers=readers) == rules


@pytest.mark.parametrize(("message", "rules"), [(TWO, []), (ONE, ["repeat"])])
def test_an_overlapping_deploy_may_repeat_only_the_old_handlers_last_message(message, rules):
    events = [(*FIRST, BY_OLD_PROCESS), (*SECOND, BY_OLD_PROCESS), (5, "r", "got", message)]
    assert rules_broken(events, [], readers=(Actor("r", "durable", 1, "topic0"),)) == rules


@pytest.mark.parametrize(
    ("machine", "left_s", "stored", "is_early"),
    [(1, 1.5, ONE, False), (2, 1.5, ONE, True), (1, 2.5, ONE, True), (1, 1.5, TWO, True)],
)
def test_a_receipt_may_precede_only_a_program_that_has_left_the_node_of_a_capture(machine, left_s, stored, is_early):
    readers = Actor("r", "program", 1, "topic0"), Actor("c", "capture", machine, "topic0")
    events = [*ACKNOWLEDGED, (left_s, "r", "interrupted"), (2.9, "r", "subscribed"), FIRST, SECOND]
    events.append((5, "c", "got", stored))
    assert ("early receipt" in rules_broken(events, [], readers=readers)) == is_early


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("change", ["replace", "forget"])
def test_a_new_or_returning_copy_keeps_the_order_unless_another_fault_disturbs_it(is_cut, change):
    readers = Actor("r", "capture", 1, "topic0"), Actor("c", "capture", 2, "topic0")
    faults = [Fault(Step(0, change, 1), 0, 3), *[Fault(Step(3, "partition", 2), 3, 9)] * is_cut]
    events = [(0, 1, "destroyed"), (2, 1, "replacing")]
    events += [(2, "c", "got", ONE), (2, "c", "got", TWO), SECOND, (10, "r", "got", ONE)]
    assert ("disorder" in rules_broken(events, faults, readers=readers)) != is_cut


@pytest.mark.parametrize("is_cut", [False, True])
def test_an_added_copy_keeps_the_order_unless_another_fault_disturbs_it(is_cut):
    readers = Actor("r", "capture", 1, "topic0"), Actor("c", "capture", 2, "topic0")
    faults = [Fault(Step(3, "add-capture", 1, "r"), 3, 3), *[Fault(Step(3, "partition", 2), 3, 9)] * is_cut]
    events = [(2, "c", "got", ONE), (2, "c", "got", TWO), SECOND, (10, "r", "got", ONE)]
    assert ("disorder" in rules_broken(events, faults, readers=readers)) != is_cut


@pytest.mark.parametrize(("machine", "rules"), [(2, []), (1, ["false failure"])])
def test_a_receipt_may_fail_only_for_the_outsider_to_which_it_has_followed_its_message(machine, rules):
    failure = 5, "s", "receipt", ONE, (0, "failed", f"machine {machine}: rejected")
    events = [FIRST, SECOND, (1, "s", "receipts", ONE, [0]), failure]
    assert rules_broken(events, [], options=(*RULES, "outsider")) == rules


@pytest.mark.parametrize(
    ("left_s", "told", "rules"),
    [
        (1.5, ["gap", "report"], []),
        (1.5, ["gap"], ["silent loss"]),
        (1.5, ["report"], ["loss without a gap"]),
        (2.5, ["gap", "report"], ["false receipt"]),
    ],
)
def test_what_expires_in_the_seat_of_a_program_that_had_ended_beside_a_capture_is_reported(left_s, told, rules):
    senders = (Actor("s", "publish", 0, "topic0", ttl_s=5),)
    readers = Actor("r", "program", 1, "topic0"), Actor("c", "capture", 1, "topic0")
    events = [(-2, "c", "subscribed"), *ACKNOWLEDGED, (2, "c", "got", ONE), (3, "c", "got", TWO)]
    events += [(left_s, "r", "interrupted"), (9, "r", "subscribed"), (10, "r", "got", TWO)]
    tellings = {"gap": (9, *GAP[1:]), "report": reported(machine=1, receiver=None, name="")}
    events += [tellings[each] for each in told]
    faults = [Fault(Step(left_s, "deploy", 1, "r"), left_s, 9)]
    assert rules_broken(events, faults, senders=senders, readers=readers) == rules


@pytest.mark.parametrize(("drains_from_s", "is_owed"), [(1.5, False), (2.5, True)])
def test_a_draining_handler_is_owed_what_was_accepted_before_it_unsubscribed(drains_from_s, is_owed):
    events = [(drains_from_s, "r", "unsubscribed"), FIRST, (4, "r", "interrupted"), (9, "r", "subscribed")]
    assert bool(rules_broken(events, [])) == is_owed


@pytest.mark.parametrize("change", ["replace", "forget"])
def test_a_new_or_returning_copy_excuses_no_disorder_of_a_fifo_worker(change):
    copies = Actor("c", "capture", 1, "topic0"), Actor("d", "capture", 2, "topic0")
    faults = [Fault(Step(0, change, 1), 0, 3), Fault(Step(3, "partition", 2), 3, 9)]
    events = [(0, 1, "destroyed"), (0, "c", "subscribed"), (0, "d", "subscribed"), SECOND, (10, "r", "got", ONE)]
    events += [(2, "d", "got", ONE), (2, "d", "got", TWO), (4, "c", "got", TWO), (10, "c", "got", ONE)]
    readers = *copies, Actor("r", "follower", 0, "topic0", is_fifo=True)
    assert rules_broken(events, faults, readers=readers) == ["disorder"]


COPIES = Actor("c", "capture", 1, "topic0"), Actor("d", "capture", 2, "topic0")
ABSENT_COPY = Fault(Step(0, "partition", 2), 0, 9)


def rules_broken_by_late_copy(wait_for, faults, states, readers=COPIES):
    """Machine 2 gets the first message after the second. ``states`` has the ends of the two receipts."""
    events = [(-2, "c", "subscribed"), (-2, "d", "subscribed"), (1, "s", "receipts", ONE, [1, 2])]
    events += [(2, "s", "receipt", ONE, (1, states[0], "")), (2, "c", "got", ONE), (2, "c", "got", TWO)]
    events += [(5, "s", "receipt", ONE, (2, states[1], "")), (10, "d", "got", TWO), (11, "d", "got", ONE)]
    senders = (Actor("s", "publish", 0, "topic0", wait_for=wait_for),)
    return set(rules_broken(events, faults, senders=senders, readers=readers))


def test_an_absent_copy_may_fail_and_store_late_once_another_satisfies_the_publisher():
    assert rules_broken_by_late_copy("any", [ABSENT_COPY], ("acknowledged", "failed")) == set()


@pytest.mark.parametrize(
    ("wait_for", "faults", "readers"),
    [
        ("all", [ABSENT_COPY], COPIES),
        (2, [ABSENT_COPY], COPIES),
        ("any", [], COPIES),
        ("any", [ABSENT_COPY], (COPIES[0], Actor("d", "program", 2, "topic0"))),
    ],
    ids=["all", "both", "present", "no copy"],
)
def test_no_other_reader_may_fail_or_get_a_message_late(wait_for, faults, readers):
    broken = rules_broken_by_late_copy(wait_for, faults, ("acknowledged", "failed"), readers)
    assert broken == {"false failure", "disorder"}


def test_a_copy_that_has_confirmed_a_message_has_stored_it_in_order():
    assert rules_broken_by_late_copy("any", [ABSENT_COPY], ("acknowledged", "acknowledged")) == {"disorder"}


def test_the_receipts_of_all_copies_may_not_fail():
    assert "false failure" in rules_broken_by_late_copy("any", [ABSENT_COPY], ("failed", "failed"))


@pytest.mark.parametrize(
    ("kept", "faults", "is_needless"),
    [
        (SMALL_OUTBOX_ITEMS, [Fault(Step(5, "kill", 0), 5, 400)], False),
        (SMALL_OUTBOX_ITEMS, [Fault(Step(5, "partition", 1), 5, 400)], False),
        (SMALL_OUTBOX_ITEMS - 1, [Fault(Step(5, "kill", 0), 5, 400)], True),
        (SMALL_OUTBOX_ITEMS, [Fault(Step(5, "kill", 0), 5, 20), Fault(Step(150, "kill", 0), 150, 400)], True),
        (SMALL_OUTBOX_ITEMS, [], True),
    ],
)
def test_a_leaf_may_refuse_a_client_only_once_its_spare_copies_reach_the_bound(kept, faults, is_needless):
    events = [FIRST, SECOND]
    for number in range(3, 3 + kept):
        message = "s", number
        events += [(10, "s", "tried", message, 0), (10, "s", "accepted", message), (10, "r", "got", message)]
    events += [(200, "s", "tried", ("s", 99), 0), (200, "s", "refused", ("s", 99), 0x97)]
    senders, readers = (Actor("s", "mqtt1", 1, "topic0"),), (Actor("r", "mqtt1", 1, "topic0"),)
    shape = {"topology": "leaves", "hubs": 1, "options": ("small-limits",), "senders": senders, "readers": readers}
    assert ("needless refusal" in rules_broken(events, faults, **shape)) == is_needless


@pytest.mark.parametrize(("order", "is_red"), [((ONE, TWO), True), ((TWO, ONE), False)])
def test_check_may_report_disorder_only_if_a_fifo_worker_has_met_one(order, is_red):
    events = [(3 + at, "r", "got", message) for at, message in enumerate(order)]
    events.append((900, 1, "last check", None, [("channel", f"1 {LATE_FINDING}")]))
    readers = (Actor("r", "follower", 1, "topic0", is_fifo=True),)
    assert ("check stays red" in rules_broken(events, [], readers=readers)) == is_red


@pytest.mark.parametrize(("order", "rules"), [((TWO,), []), ((TWO, ONE), ["disorder"])])
def test_a_reset_of_a_session_excuses_a_loss_but_no_disorder(order, rules):
    events = [*((3 + at, "r", "got", message) for at, message in enumerate(order)), (20, "r", "reset")]
    actors = {"senders": (Actor("s", "push", 0, "session0"),), "readers": (Actor("r", "session", 1, "session0"),)}
    assert rules_broken(events, [Fault(Step(10, "kill", 0), 10, 15)], **actors) == rules


def visit(at_s, site, start, *messages):
    """Return the events of one connection of a roaming client."""
    got = [(at_s + 1 + at, "r", "got", message) for at, message in enumerate(messages)]
    return [(at_s, "r", "interrupted"), (at_s, "r", "connected", None, site), (at_s + 0.5, "r", start), *got]


@pytest.mark.parametrize(
    ("visits", "cut_off", "rules"),
    [
        ([*visit(3, 0, "subscribed", TWO), *visit(30, 1, "resumed", ONE)], 1, []),
        ([*visit(3, 0, "subscribed", TWO), *visit(9, 1, "resumed", ONE)], 2, ["disorder"]),
        ([*visit(3, 0, "subscribed", TWO), *visit(30, 1, "subscribed", ONE)], 1, ["disorder"]),
        ([*visit(3, 0, "subscribed"), *visit(30, 1, "resumed", TWO, ONE)], 1, ["disorder"]),
    ],
    ids=["an old session", "a site that must have known", "a new session", "within one session"],
)
def test_a_roaming_client_may_get_older_messages_only_from_a_session_that_it_has_kept(visits, cut_off, rules):
    events = [(-3, "r", "connected", None, 1), *visits]
    readers = (Actor("r", "mqtt2", 1, "topic0", 0, is_roaming=True),)
    assert rules_broken(events, [Fault(Step(0, "partition", cut_off), 0, 31)], readers=readers) == rules


@pytest.mark.parametrize(("machine", "rules"), [(0, []), (1, []), (2, ["false gap"])])
def test_only_a_restore_of_a_member_concerned_excuses_a_false_gap(machine, rules):
    events = [FIRST, SECOND, (200, "r", "gap", None, Lagged(5))]
    assert rules_broken(events, [Fault(Step(100, "restore", machine), 100, 105)]) == rules


@pytest.mark.parametrize(
    ("topology", "machine", "rules"),
    [("leaves", 0, []), ("leaves", 1, []), ("leaves", 2, ["false loss"]), ("equals", 2, [])],
    ids=["its author", "its reader", "another leaf", "a possible holder"],
)
def test_only_a_restore_of_a_member_concerned_excuses_a_false_loss(topology, machine, rules):
    faults = [Fault(Step(100, "restore", machine), 100, 105)]
    assert rules_broken([FIRST, SECOND, reported()], faults, topology=topology, hubs=1) == rules


@pytest.mark.parametrize(
    ("writer", "machine", "rules"),
    [
        ("mqtt-retain", 1, []),
        ("mqtt-retain", 0, ["outdated value"]),
        ("retain", 0, []),
        ("retain", 2, ["outdated value"]),
    ],
    ids=["its site", "a hub beside its site", "a program's keeper", "another leaf"],
)
def test_only_a_restore_of_a_member_that_keeps_a_value_excuses_an_older_one(writer, machine, rules):
    events = [(900, number, "values", None, {"value0": ONE}) for number in range(3)]
    shape = {"topology": "leaves", "hubs": 1, "senders": (Actor("s", writer, 1, "value0"),), "readers": ()}
    assert rules_broken(events, [Fault(Step(100, "restore", machine), 100, 105)], **shape) == rules


@pytest.mark.parametrize(("machine", "rules"), [(0, []), (1, []), (2, ["false failure"])])
def test_a_member_of_the_previous_release_suspends_the_named_rules_only_where_it_takes_part(machine, rules):
    assert rules_broken([FIRST, SECOND, ACKNOWLEDGED[0], UNKNOWN], [], old_machines=(machine,)) == rules


def test_an_outage_excuses_no_loss_of_a_message_without_a_time_to_live():
    senders = (Actor("s", "publish", 0, "topic0"),)
    assert rules_broken([SECOND, GAP, reported()], [LONG_OUTAGE], senders=senders) == ["needless loss"]


@pytest.mark.parametrize(("back_s", "is_late"), [(9, True), (59, False)])
def test_a_message_is_behind_a_backlog_only_while_its_program_runs(back_s, is_late):
    senders = Actor("s", "mqtt1", 0, "topic0"), Actor("bulk", "mqtt1", 0, "topic1")
    readers = Actor("r", "program", 1, "topic0"), Actor("other", "program", 1, "topic1")
    large = "bulk", 1
    events = [(-2, "other", "subscribed"), (0, "bulk", "tried", large, 5_000_000), (0, "bulk", "accepted", large)]
    events += [(0, "r", "interrupted"), (back_s, "r", "subscribed"), (30, "other", "got", large)]
    events += [(60, "r", "got", ONE), (60, "r", "got", TWO)]
    faults = [Fault(Step(0, "deploy", 1, "r"), 0, back_s)]
    assert ("behind a backlog" in rules_broken(events, faults, senders=senders, readers=readers)) == is_late
