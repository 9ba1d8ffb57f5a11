"""Findings about tables that have reached the bound on their rows, or that a live report is about to outgrow."""

import math
from typing import Final

from dep2p.spark_analytics.findings.model import Finding
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.table_growth import NEAR_BOUND

TABLES_CUT: Final = "tables-cut"


def cut_warning(found: Analysis) -> str:
    """Return what a reader must know before any count of a report with cut tables; "" for a whole one."""
    if not found.cut_tables:
        return ""
    # These tables keep their earliest rows.
    has_lost_newest = any(found.growth[name].is_by_time for name in found.cut_tables if name in found.growth)
    return "Recent counts are wrong" if has_lost_newest else "Counts are incomplete"


def of_row_bound(found: Analysis) -> list[Finding]:
    """Say which tables are cut or nearly full, and what keeps them within the bound."""
    days = _keep_days(found) if found.is_live and found.growth else None
    fit = {} if days is None else {"keep_days": days}
    if found.cut_tables:
        tables, rows = sorted(found.cut_tables), max(found.cut_tables.values())
        text = (
            f"the tables {', '.join(tables)} are truncated at {rows:,} rows, so the figures and findings based on them "
            f"are incomplete: the trace is very large, or peers invent ids and topics. {_advice(found, days)}"
        )
        evidence: dict[str, object] = {"tables": tables, "rows": rows, "warning": cut_warning(found), **fit}
        return [Finding("bad", TABLES_CUT, text, evidence=evidence)]
    if not (found.is_live and found.growth):
        return []
    name, fullest = max(found.growth.items(), key=lambda item: item[1].rows)
    text = (
        f"the table {name} has {fullest.rows:,} of at most {fullest.rows_max:,} rows, and beyond that the report will "
        f"count wrongly. {_advice(found, days)}"
    )
    evidence = {"tables": sorted(found.growth), "rows": fullest.rows, **fit}
    return [Finding("note", "tables-filling", text, evidence=evidence)]


def _keep_days(found: Analysis) -> int | None:
    """Return the longest retention under which no table comes near its bound; None if one day is too long."""
    dates = min(math.ceil(NEAR_BOUND * each.rows_max / each.rows_a_day) - 1 for each in found.growth.values())
    return dates - 1 if dates > 1 else None  # the retention keeps today, too


def _advice(found: Analysis, days: int | None) -> str:
    if days is not None:
        return f"Run it with --keep-days {days}, which deletes older events from its table for good"
    if found.is_live:
        return "Even one day of retention is too much: raise --rows-max, which takes more memory"
    return "Raise --rows-max, or analyse fewer files"
