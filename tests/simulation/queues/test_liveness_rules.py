"""The waits that the rule `stall` excuses, and the findings that `false_alarm` does."""

from types import SimpleNamespace

import pytest

from tests.simulation.queues.history import Fault, Job, Outcome, Run, Worker
from tests.simulation.queues.plan import ATTEMPTS
from tests.simulation.queues.rules.liveness import _has_free_taker, _names_a_barrier


@pytest.mark.parametrize(
    ("running", "has_crashed", "is_excused"), [(1, True, True), (0, True, False), (1, False, False)]
)
def test_only_a_busy_worker_may_wait_for_the_last_attempt_of_a_crashed_job(running, has_crashed, is_excused):
    worker = Worker("only", 1, 4, 1.0)
    runs = [Run(worker, ATTEMPTS - 1, 90.0, 100.0), Run(worker, ATTEMPTS, 160.0, 161.0, Outcome.DONE)]
    history = SimpleNamespace(
        workers=[worker],
        plan=SimpleNamespace(is_fifo=False, timeout_s=300, kind="push"),
        faults=[Fault("crash", worker, 100.0, 101.0)] * has_crashed,
        jobs={"job": SimpleNamespace(runs=runs)},
    )
    assert _has_free_taker(history, {(worker, 150): running}, runs[1], 150) is not is_excused


@pytest.mark.parametrize(
    ("tried_s", "named", "at_s", "is_true"),
    [(90, "1a", 400, True), (110, "1a", 400, False), (90, "1b", 400, False), (90, "1a", 1_200, False)],
)
def test_a_finding_may_name_only_an_older_job_while_it_waits_for_its_retry(tried_s, named, at_s, is_true):
    run = Run(Worker("only", 1, 4, 1.0), 4, 200.0, 200.0, Outcome.FAILED)
    history = SimpleNamespace(
        plan=SimpleNamespace(is_fifo=True, retry_s=lambda _attempts: 900),
        faults=[Fault("expand", None, 100.0, 100.0)],
        jobs={"job": Job("job", "key", tried_s=tried_s, ids={"1a"}, runs=[run])},
    )
    finding = SimpleNamespace(text=f"they must follow the delayed job {named}", at_s=at_s)
    assert _names_a_barrier(history, finding) is is_true
