"""`python -m tests.simulation.deploys --seed N` prints the plan of a seed that fails here."""

import pytest

from dep2p.node.delivery.programs.dropped_seats import DroppedSeats
from tests.simulation.deploys.play import DeployPlan, ServiceRun, deploy_plan_of, simulate_deploys


@pytest.mark.long_except("0", "7", "10")
@pytest.mark.parametrize("seed", range(40))
def test_each_message_that_a_service_has_not_handled_is_reported(seed, tmp_path):
    assert simulate_deploys(deploy_plan_of(seed), tmp_path) == []


def test_the_rules_notice_a_renamed_service_that_is_not_told(monkeypatch, tmp_path):
    monkeypatch.setattr(DroppedSeats, "tell_newcomers", lambda *_: None)
    plan = DeployPlan([[ServiceRun("v1.py", "", 70, 0), ServiceRun("v2.py", "", 70, 40)]], True, None)
    assert "nobody is told" in simulate_deploys(plan, tmp_path)[0]
