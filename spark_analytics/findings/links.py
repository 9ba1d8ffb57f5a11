"""Findings about a node whose link holds packets up, whatever its programs send.

They come from the nodes' readings of each other's clocks. No program takes part in those, and an absent member is not
asked, so their time is spent on the link alone.
"""

from typing import Final

import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.metrics.analysis import Analysis

_READINGS_MIN: Final = 3
_LATE_MIN: Final = 4
_LATE_SHARE_MIN: Final = 0.15
_LASTING_US: Final = 100_000_000
"""A burst fills a healthy link for a moment too, so the late readings must be from three different minutes."""
_SUMS: Final = {"readings": "sum", "late": "sum", "longest_us": "max", "first_t": "min", "last_t": "max"}


def of_links(found: Analysis) -> list[Finding]:
    """Name each node that has late readings with most of its peers, while these have none with others."""
    rows = found.tables["link_readings"]
    if not rows["late"].any():
        return []
    both = pd.concat([rows, rows.rename(columns={"node": "peer", "peer": "node"})])
    pairs = both.groupby(["node", "peer"], as_index=False).agg(_SUMS)
    pairs = pairs[pairs["readings"] >= _READINGS_MIN]
    pairs = pairs.assign(bad=pairs["late"] >= (_LATE_SHARE_MIN * pairs["readings"]).clip(lower=2), pairs=1)
    nodes = pairs.groupby("node").agg({**_SUMS, "bad": "sum", "pairs": "sum"})
    is_bad = (2 * nodes["bad"] > nodes["pairs"]) & (nodes["late"] >= _LATE_MIN)
    is_bad &= nodes["last_t"] - nodes["first_t"] >= _LASTING_US
    # Of two nodes with a bad link between them, the one with more bad links is the cause. With equally many, either is.
    at_peers = pairs["peer"].map(nodes["bad"].where(is_bad, 0)).where(pairs["bad"], 0).groupby(pairs["node"]).max()
    named = nodes[is_bad & (nodes["bad"] > at_peers)].sort_values("late", ascending=False, kind="stable")
    result = [
        Finding(
            "look",
            "slow-link",
            f"the link of {found.label(row.Index)} holds packets up: {row.late:,} of {row.readings:,} probes since "
            f"{clock_time(row.first_t)} were late, by up to {us_text(row.longest_us)}; check its connection and load",
            row.Index,
            int(row.first_t),
            {"late": int(row.late), "probes": int(row.readings)},
        )
        for row in named.itertuples()
    ]
    return capped(result, "nodes")
