"""Findings about outages, with the deliveries that each has cost."""

from dataclasses import replace
from typing import Any, Final

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.findings.runs import CRASHES, SILENT_S
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.outages import CUT_OFF, STALLED

_OF_RUNS: Final = (*CRASHES, "restarted")


def outage_text(found: Analysis, outage: Any) -> str:
    """Describe a row of the table ``outages``."""
    node, state, since = found.label(outage.node), outage.kind.replace("-", " "), clock_time(outage.begin)
    if outage.is_over:
        text = f"{node} was {state} for {us_text(outage.end - outage.begin)} from {since}"
    else:
        text = f"{node} has been {state} since {since}"
    return f"{text} (its last connection was to {found.label(outage.peer)})" if outage.kind == CUT_OFF else text


def with_outages(found: Analysis, others: list[Finding]) -> list[Finding]:
    """Add its costs to each finding that is about outages, and a finding for each other outage that matters."""
    known = {_about(each): at for at, each in enumerate(others) if each.kind in (*_OF_RUNS, "silent")}
    runs, outages = found.tables["runs"], found.tables["outages"]
    stops = set(runs.loc[runs["stopped"] > 0, ["node", "last_t"]].itertuples(index=False, name=None))
    added, totals = list[Finding](), dict[int, dict[str, int]]()
    causes = outages[outages["outage"] == outages["cause"]].assign(us=lambda rows: rows["end"] - rows["begin"])
    for row in causes.sort_values(["lost", "waiting", "delayed", "us"], ascending=False).itertuples():
        costs = {name: int(getattr(row, name)) for name in ("lost", "delayed", "waiting", "repeated")}
        is_long_cut = row.kind == CUT_OFF and row.us > SILENT_S * 1e6 and found.selects(row.node, row.begin, row.end)
        if not row.is_over and found.last_t - row.begin <= SILENT_S * 1e6 and not costs["lost"]:
            continue  # traces end one after another, with messages on their way
        if not (any(costs.values()) or is_long_cut):
            continue
        if (at := known.get(_covered_by(row, is_stop=(row.node, row.begin) in stops))) is not None:
            totals[at] = {name: count + totals.get(at, {}).get(name, 0) for name, count in costs.items()}
        else:
            evidence = {
                "seconds": ((row.end if row.is_over else found.last_t) - row.begin) / 1e6,
                "is_over": row.is_over,
            }
            text, until_t = outage_text(found, row), row.end if row.is_over else None
            added.append(_with_costs(Finding("look", row.kind, text, row.node, row.begin, evidence, until_t), costs))
    result = [_with_costs(each, totals[at]) if at in totals else each for at, each in enumerate(others)]
    crashed = [each for each in result if each.kind in CRASHES]
    restarted = sorted((each for each in result if each.kind == "restarted"), key=lambda each: each.level)
    rest = [each for each in result if each.kind not in _OF_RUNS]
    return [*capped(crashed, "nodes"), *capped(restarted, "nodes"), *rest, *capped(added, "outages")]


def _about(finding: Finding) -> tuple[object, ...]:
    """Say which outages a finding covers: one stall, or all of a node's crashes, or all of its orderly restarts."""
    if finding.kind == "silent":
        return finding.subject, STALLED, finding.at_us
    return finding.subject, "crashes" if finding.kind in CRASHES else "restarts"


def _covered_by(outage: Any, *, is_stop: bool) -> tuple[object, ...]:
    """Return `_about` of the finding that would cover an outage."""
    if outage.kind == STALLED:
        return outage.node, STALLED, outage.begin
    if outage.kind == CUT_OFF or (is_stop and not outage.is_over):
        return ()
    return outage.node, "restarts" if is_stop else "crashes"


def _with_costs(finding: Finding, costs: dict[str, int]) -> Finding:
    text = "; deliveries: " + ", ".join(f"{count:,} {name}" for name, count in costs.items() if count or name == "lost")
    level = "bad" if costs["lost"] else finding.level
    return replace(finding, level=level, text=finding.text + text, evidence={**finding.evidence, **costs})
