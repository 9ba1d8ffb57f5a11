"""The findings of `dep2p check` as metrics: this node's, and those that the other members report."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client.core import Metric

from dep2p.control.monitor import Attention, HealthRow
from dep2p.daemon.api.metrics.catalog import gauge

_SEVERITIES: Final = {"warn": "warning", "fail": "critical"}


def health_metrics(attention: Iterable[Attention], members: Iterable[HealthRow]) -> Iterator[Metric]:
    """Yield the families. A healthy member has one series, since a realm may have thousands."""
    own = gauge("dep2p_findings")
    for labels, count in Counter((each.kind, each.cause, _SEVERITIES[each.level]) for each in attention).items():
        own.add_metric(labels, count)
    findings, report_age = gauge("dep2p_member_findings"), gauge("dep2p_member_report_age_seconds")
    backlog, backlog_age = gauge("dep2p_member_backlog_messages"), gauge("dep2p_member_backlog_age_seconds")
    for row in members:
        member = [row.realm, row.peer_name or row.peer, row.peer]
        if row.health == "down":
            findings.add_metric([*member, "down", "", "warning"], 1)
        for each in row.attention:
            findings.add_metric([*member, each.kind, each.cause, _SEVERITIES[each.level]], 1)
        if row.report_age_s is not None:
            report_age.add_metric([*member, row.version], row.report_age_s)
        if row.backlog:
            backlog.add_metric(member, row.backlog)
            backlog_age.add_metric(member, row.backlog_age_s or 0)
    yield from (own, findings, report_age, backlog, backlog_age)
