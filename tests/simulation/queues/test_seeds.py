"""`python -m tests.simulation.queues --seed N --verbose` shows a seed that fails here."""

from dataclasses import replace

import pytest

from tests.seeding import seed_of
from tests.simulation.queues.__main__ import _outcome, _sum_up, main
from tests.simulation.queues.contract import account_of, breaches_of
from tests.simulation.queues.faults import Faults
from tests.simulation.queues.plan import queue_plan_of
from tests.simulation.queues.story import simulate_queue


def check(seed):
    history = simulate_queue(queue_plan_of(seed))
    breaches = breaches_of(history)
    assert not breaches, account_of(history, breaches)
    assert any(run.is_done for job in history.jobs.values() for run in job.runs)


@pytest.mark.long_except("0", "1", "2", "3", "4", "5")
@pytest.mark.parametrize("seed", range(24))
def test_a_seed_keeps_the_rules(seed):
    check(seed)


@pytest.mark.parametrize("seed", [71_200_039, 71_200_086, 174_096, 174_098, 179_095, 179_098, 192_192, 1_992_971_844])
def test_a_seed_that_has_shown_a_fault_keeps_the_rules(seed):
    check(seed)


@pytest.mark.search
@pytest.mark.long
@pytest.mark.parametrize("number", range(500))
def test_a_new_seed_keeps_the_rules(number, record_property):
    seed = seed_of("queues") + number
    record_property("repeat", f".venv/bin/python -m tests.simulation.queues --seed {seed} --verbose")
    record_property("pin", f"add {seed:_} to the seeds of test_a_seed_that_has_shown_a_fault_keeps_the_rules")
    check(seed)


@pytest.mark.long
def test_check_may_name_the_retry_for_which_an_expansion_waits():
    check(1_992_972_081)


def test_a_seed_takes_the_same_course_each_time():
    first, second = [], []
    for events in (first, second):
        simulate_queue(queue_plan_of(7), lambda *words, events=events: events.append(repr(words)))
    assert first == second != []


@pytest.mark.parametrize("assignment", ["colour=red", "faults=flood", "slots=many"])
def test_a_wrong_field_of_a_plan_is_refused(assignment, capsys):
    with pytest.raises(SystemExit) as exited:
        main(["--set", assignment])
    assert exited.value.code == 2 and "error:" in capsys.readouterr().err


MOVING = replace(queue_plan_of(0), kind="push", shards=2, partitions=2, extras=(), faults=("move",), machine=1)


def test_the_fault_move_moves_a_shard():
    brokers = simulate_queue(MOVING).brokers
    assert len(brokers[min(brokers)]) == 2


def test_the_fault_failover_leaves_a_shard_to_the_standby():
    history = simulate_queue(replace(MOVING, extras=("standby",), faults=("failover",)))
    assert [(each.kind, each.target) for each in history.faults] == [("failover", 0)]
    assert not breaches_of(history)


@pytest.mark.long_except("exec")
@pytest.mark.parametrize("kind", ["push", "fifo", "exec", "exec-fifo"])
def test_large_results_a_cancelled_batch_and_a_pause_in_an_outage_keep_the_rules(kind):
    plan = replace(MOVING, kind=kind, timeout_s=60, extras=("thin", "cancelled-batch"), faults=("pause-in-outage",))
    history = simulate_queue(plan)
    assert not (breaches := breaches_of(history)), account_of(history, breaches)
    assert history.pauses and "dropped" in {status for _job, status in history.cancelled_batch}


def test_a_step_with_a_wrong_argument_fails_its_seed_and_counts_as_no_fault(monkeypatch, capsys):
    monkeypatch.setattr(Faults, "_move", lambda self, _to: self._operate(lambda queues: queues.move("q", 0, "self")))
    assert _sum_up([MOVING], [_outcome(MOVING)]) == 1
    text = capsys.readouterr().out
    assert "has a wrong argument" in text
    assert "never took effect: move" in text
