"""`python -m tests.simulation.failures --seed N` prints the plan of a seed that fails here."""

import logging

import pytest

from dep2p.protocols.capture.lines import Line
from tests.simulation.failures.plan import FailurePlan, failure_plan_of
from tests.simulation.failures.play import simulate_failures


@pytest.fixture(autouse=True)
def no_tracebacks():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.long_except(*map(str, range(6)), "27")  # one seed for each kind of reader
@pytest.mark.parametrize("seed", range(70))
def test_good_messages_are_handled_in_time_and_the_newest_last(seed):
    assert simulate_failures(failure_plan_of(seed)) == []


def test_the_rules_notice_a_key_that_does_not_wait(monkeypatch):
    failed = Line.failed
    monkeypatch.setattr(
        Line, "failed", lambda line, row, now_s, is_overtaken: failed(line, row, now_s, is_overtaken=True)
    )
    breaches = simulate_failures(FailurePlan(0, "by-topic", 3, 30, 0, bad=frozenset({4})))
    assert any("ran before" in each for each in breaches) and any("ends with" in each for each in breaches)
