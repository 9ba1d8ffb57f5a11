"""The report of whole daemons in virtual time, against what their readers got."""

import pytest

from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics.api import why
from tests.simulation.plan import Actor, Plan, Step
from tests.spark.fleet_truth import reported_counts, traced, true_counts


def test_a_healthy_fleet_has_no_finding_and_nothing_is_due_at_its_hub(tmp_path):
    senders = tuple(Actor(kind, kind, 1, "topic0") for kind in ("publish", "mqtt0", "mqtt1"))
    readers = (
        Actor("r0", "program", 2, "topic0"),
        Actor("r1", "mqtt1", 3, "topic0"),
        Actor("r2", "capture", 3, "topic0"),
    )
    steps = tuple(Step(1, "send", 1, each.name, count=11) for each in senders)
    history, report = traced(Plan(0, "leaves", 4, senders=senders, readers=readers, steps=steps), tmp_path)
    assert reported_counts(report) == true_counts(history) == {(each.name, "delivered"): 24 for each in senders}
    assert [each.text for each in report.findings] == []


@pytest.fixture(scope="module")
def expired(tmp_path_factory):
    actors = {
        "senders": (Actor("s", "publish", 0, "topic0", ttl_s=10),),
        "readers": (Actor("r", "program", 1, "topic0"),),
    }
    steps = Step(1, "kill", 1, lasts_s=20), Step(3, "send", 0, "s", count=3)
    folder = tmp_path_factory.mktemp("expired")
    return folder, *traced(Plan(0, hubs=2, steps=steps, **actors), folder)


def test_what_expires_for_a_node_that_is_down_is_missing(expired):
    folder, history, report = expired
    assert reported_counts(report) == true_counts(history) == {("s", "delivered"): 1, ("s", "lost"): 3}
    assert [each.reason for each in why(report.tables["spread"]["msg"][0], folder).lost] == ["given-up"]


@pytest.mark.long
def test_the_view_of_deliveries_agrees(expired, spark, local_engine, tmp_path):
    local_engine.compact([str(expired[0])], str(tmp_path))
    rows = dataframes.deliveries(spark, tmp_path).select("due", "delivered").collect()
    assert sorted(map(tuple, rows)) == [(True, False)] * 3 + [(True, True)]
