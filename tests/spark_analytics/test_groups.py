"""A topic for each device."""

import pytest

from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.job import ReportOptions
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.request import AnalysisError, AnalysisRequest
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from tests.spark_analytics.app_trace import START_US, write_node


def test_a_group_adds_up_its_topics_also_in_stored_hours(local_engine, tmp_path):
    site, hub = [], [schema.JoinEvent(V, "hub", 0, START_US, name) for name in ("sensors.*.temp", "alarm")]
    for number, topic in enumerate(["sensors.a.temp", "sensors.b.temp", "sensors.b.unread", "alarm"]):
        site.append(schema.PublishEvent(V, "site", 0, t := START_US + (number + 1) * 10**9, b"%d" % number, topic))
        hub += [schema.DeliverEvent(V, "hub", 0, t + 500, b"%d" % number, topic, "site")] * (number in (0, 3))
    write_node(tmp_path / "in", "site", site)
    write_node(tmp_path / "in", "hub", [*hub, schema.LeaveEvent(V, "hub", 0, START_US + 10**10, "alarm")])

    def counts(*groups):
        options = ReportOptions(AnalysisOptions(groups=groups))
        result = follow(local_engine, [str(tmp_path / "in")], tmp_path / "out", options, FollowOptions(once=True))
        return {t["topic"]: (t["messages"], t["expected"], t["missing_deliveries"]) for t in result.figures["topics"]}

    assert len(counts()) == 4
    assert counts("sensors.>", "*.*.temp") == {"sensors.>": (3, 2, 1), "alarm": (1, 1, 0)}
    with pytest.raises(AnalysisError, match="expects a pattern"):
        AnalysisRequest(places=["in"], group=["sensors/#"])
