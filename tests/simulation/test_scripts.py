"""Scripts read current values, and cost the services of their topic nothing."""

from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.scripts import KILLED
from tests.simulation.virtual import simulate


def history_of(*more, says_so, burst=1, work_s=0.0):
    steps = [Step(each, "send", 0, "s", count=burst) for each in range(0, 54, 2)]
    steps += [Step(each, "script", 1, "r", amount=says_so) for each in (11, 31, 51)]
    actors = {
        "senders": (Actor("s", "mqtt1", 0, "topic"),),
        "readers": (Actor("r", "program", 1, "topic", work_s=work_s),),
    }
    return simulate(Plan(0, steps=tuple(sorted([*steps, *more], key=lambda each: each.at_s)), **actors))


def are_current(history):
    sent_s = {each.message: each.at_s for each in history.events if each.what == "tried"}
    return [sent_s[each.message] > each.detail for each in history.events if each.what == "script got"]


def test_a_script_that_ends_by_itself_reads_current_values():
    history = history_of(says_so=0)
    assert (are_current(history), breaches_of(history)) == ([True] * 3, [])


def test_the_checker_finds_a_script_that_renews_its_seat(monkeypatch):
    monkeypatch.setattr("dep2p.client.seat_guess.RETURN_S", 0)
    assert [each.kind for each in breaches_of(history_of(says_so=0))] == ["stale value: script"]


def test_a_script_without_a_seat_reads_a_current_value_while_the_only_service_restarts_with_a_backlog():
    history = history_of(Step(26, "deploy", 1, "r", 10), says_so=1, work_s=2.5)
    assert (are_current(history), breaches_of(history)) == ([True] * 3, [])


def test_a_lone_script_without_a_seat_leaves_no_mqtt_messages_for_its_next_run():
    history = history_of(Step(0, "late", 1, "r", 60), says_so=1, burst=5)
    assert (are_current(history), breaches_of(history)) == ([True] * 3, [])


def test_a_killed_script_gets_its_minute_and_later_current_values():
    history = history_of(Step(130, "script", 1, "r", amount=KILLED), Step(132, "send", 0, "s"), says_so=KILLED)
    assert (are_current(history)[-1], all(are_current(history)), breaches_of(history)) == (True, False, [])
