"""Findings about short periods of loss in a long trace."""

from dep2p.spark_analytics.findings.model import Finding, clock_time
from dep2p.spark_analytics.findings.partitions import PartedMesh, partition_finding
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.outages import NOTICE_US


def with_loss_periods(found: Analysis, others: list[Finding]) -> list[Finding]:
    """Add a finding for each period. A partition replaces what the report's own, longer steps have shown of it."""
    result: list[Finding] = []
    for row in found.tables["loss_periods"].itertuples():
        if row.parts:
            begin, end = min(row.parted_t, max(row.begin, row.parted_t - NOTICE_US)), row.parted_t + row.parted_us
            others = [
                item
                for item in others
                if (item.kind, item.subject) != ("partition", row.topic)
                or item.evidence["noticed_us"] not in range(row.parted_t, end + 1)
            ]
            one = PartedMesh(
                row.topic, begin, row.parted_t, row.worst_t, end, row.parts, row.nodes, row.outside, row.missing
            )
            result.append(partition_finding(found, one, f"{row.missing:,} deliveries from that period are missing"))
        else:
            text = (
                f"{row.topic}: {row.missing:,} deliveries are missing from {clock_time(row.begin)} to "
                f"{clock_time(row.end)}, far more than at other times; --since and --until show that period alone"
            )
            evidence = {"seconds": (row.end - row.begin) / 1e6, "lost": row.missing}
            result.append(Finding("bad", "loss-period", text, row.topic, row.begin, evidence, found.passed(row.end)))
    return others + result
