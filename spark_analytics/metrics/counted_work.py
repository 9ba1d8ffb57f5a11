"""Chooses the failures in the table ``work`` that count against somebody."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.work import OK
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.outages import DOWN, NOTICE_US
from dep2p.traces.schema import FILE_REFUSALS, NOT_OFFERED

_RETURN_US: Final = 10_000_000
"""How long calls may go on failing after an outage."""
_RESTART_US: Final = 120_000_000
REFUSALS: Final = ("rate_limited", "denied", "message_too_large", "invalid_request")
"""With these errors, a healthy server refuses what its caller should not have sent."""
ANSWERS: Final = (*REFUSALS, "handler_failed", "no_handler", "requeued", "rejected", *FILE_REFUSALS)
"""The errors that no network causes."""


def counted_work(found: Analysis, rows: pd.DataFrame, silent_s: float) -> pd.DataFrame:
    """Return the rows that count, with the column ``failed``. A silence needs ``silent_s`` for a finding of its own."""
    rows = _without_bystanders(rows.assign(failed=rows["calls"] * (rows["outcome"] != OK)))
    return _without_outages(found, rows, silent_s)


def _without_bystanders(rows: pd.DataFrame) -> pd.DataFrame:
    """Leave out the members that were asked only because all were: others serve that name, and they never have."""
    is_ok, is_missing = rows["outcome"] == OK, rows["outcome"] == NOT_OFFERED
    is_served, is_server = (
        is_ok.groupby([rows[each] for each in by]).transform("any") for by in (["name"], ["name", "peer"])
    )
    rows = rows.assign(outcome=rows["outcome"].mask(is_missing, "no_handler"))
    return rows[~(is_missing & is_served & ~is_server)]


def _without_outages(found: Analysis, rows: pd.DataFrame, silent_s: float) -> pd.DataFrame:
    """Leave out the failures in an outage that has its own finding, or in a clean stop, unless that goes on and on."""
    outages, runs = found.tables["outages"], found.tables["runs"]
    stops = runs.loc[runs["stopped"] > 0].rename(columns={"last_t": "begin"})[["node", "begin", "stopped"]]
    outages = outages.merge(stops.drop_duplicates(["node", "begin"]), "left")
    is_clean = (outages["kind"] == DOWN) & outages["stopped"].notna()
    since = outages["begin"] - np.where(is_clean, _RETURN_US, NOTICE_US)
    # A caller whose only neighbour has stopped is cut off, and that has no finding either.
    is_lasting = outages["cause"].isin(outages.loc[is_clean & ~outages["is_over"], "outage"])
    until = outages["end"] + _RETURN_US
    until = until.mask(is_lasting, np.minimum(until, outages["begin"] + _RESTART_US))
    spans = outages[["node"]].assign(since=since, until=until, back=outages["end"])
    spans = spans[(outages["kind"] == DOWN) | (outages["end"] - outages["begin"] > silent_s * 1e6)]
    spans = spans[outages.loc[spans.index, "begin"] < found.last_t - _RETURN_US]
    failures = rows[rows["failed"] > 0].reset_index(names="row")
    both = pd.concat(failures.merge(spans.rename(columns={"node": end}), on=end) for end in ("node", "peer"))
    both = both[~both["outcome"].isin(ANSWERS) | ((both["outcome"] == "no_handler") & (both["last_t"] >= both["back"]))]
    first, last = (both.loc[both[t].between(both["since"], both["until"]), "row"] for t in ("first_t", "last_t"))
    return rows.drop(np.intersect1d(first, last))
