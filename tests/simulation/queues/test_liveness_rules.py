"""The waits that the rule `stall` excuses."""

from types import SimpleNamespace

import pytest

from tests.simulation.queues.history import Fault, Outcome, Run, Worker
from tests.simulation.queues.plan import ATTEMPTS
from tests.simulation.queues.rules.liveness import _has_free_taker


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
