"""`check` raises no false alarm while nothing fails."""

import pytest

from dep2p.protocols.queues.attendance import Attendance
from tests.simulation.healthy_day.day import warnings_of


def false_alarms(seed):
    return [each.finding for each in warnings_of(seed) if not each.reason]


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 21))])
def test_a_healthy_day_has_no_false_alarm(seed):
    assert false_alarms(seed) == []


@pytest.mark.long
def test_the_day_notices_a_broker_that_allows_its_workers_no_pause(monkeypatch):
    monkeypatch.setattr(Attendance, "expects_worker", lambda *_: False)
    assert {each.kind for each in false_alarms(1)} == {"no_consumer"}
