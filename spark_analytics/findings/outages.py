"""Findings about outages, with the deliveries that each has cost."""

from dataclasses import replace
from typing import Any

from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.findings.pubsub import SILENT_S
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.outages import CUT_OFF


def outage_text(found: Analysis, outage: Any) -> str:
    """Describe a row of the table ``outages``."""
    node, state, since = found.label(outage.node), outage.kind.replace("-", " "), clock_time(outage.begin)
    if outage.is_over:
        text = f"{node} was {state} for {_duration((outage.end - outage.begin) / 1e6)} from {since}"
    else:
        text = f"{node} has been {state} since {since}"
    return f"{text} (its last connection was to {found.label(outage.peer)})" if outage.kind == CUT_OFF else text


def _duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7_200 else f"{seconds / 3_600:,.1f} h"


def with_outages(found: Analysis, others: list[Finding]) -> list[Finding]:
    """Add its costs to each finding that is about an outage, and a finding for each other outage that matters."""
    known = {
        (each.subject, each.at_us): at
        for at, each in enumerate(others)
        if each.kind in ("killed", "restarted", "silent")
    }
    result, added, outages = list(others), list[Finding](), found.tables["outages"]
    causes = outages[outages["outage"] == outages["cause"]].assign(us=lambda rows: rows["end"] - rows["begin"])
    for row in causes.sort_values(["lost", "waiting", "delayed", "us"], ascending=False).itertuples():
        costs = {name: int(getattr(row, name)) for name in ("lost", "delayed", "waiting", "repeated")}
        is_long_cut = row.kind == CUT_OFF and row.us > SILENT_S * 1e6 and found.selects(row.node, row.begin, row.end)
        if not row.is_over and found.last_t - row.begin <= SILENT_S * 1e6 and not costs["lost"]:
            continue  # traces end one after another, with messages on their way
        if not (any(costs.values()) or is_long_cut):
            continue
        if row.kind != CUT_OFF and (at := known.get((row.node, row.begin))) is not None:
            result[at] = _with_costs(result[at], costs)
        else:
            evidence = {
                "seconds": ((row.end if row.is_over else found.last_t) - row.begin) / 1e6,
                "is_over": row.is_over,
            }
            added.append(
                _with_costs(Finding("look", row.kind, outage_text(found, row), row.node, row.begin, evidence), costs)
            )
    return result + capped(added, "outages")


def _with_costs(finding: Finding, costs: dict[str, int]) -> Finding:
    text = "; deliveries: " + ", ".join(f"{count:,} {name}" for name, count in costs.items() if count or name == "lost")
    level = "bad" if costs["lost"] else finding.level
    if level == "note" and (costs["repeated"] or costs["waiting"]):  # their own findings must not precede their cause
        level = "look"
    return replace(finding, level=level, text=finding.text + text, evidence={**finding.evidence, **costs})
