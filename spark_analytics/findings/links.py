"""Findings about links that hold packets up, whatever their programs send.

They come from *probes*, the nodes' readings of each other's clocks. No program takes part in those, and an absent
member is not asked, so their time is spent on the link alone. A *pair* is two nodes that have probed each other.
"""

from typing import Any, Final

import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.kernels.snapshots import FAR_US
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.troubles import RECENT_US

_READINGS_MIN: Final = 3
_LATE_MIN: Final = 4
_LATE_SHARE_MIN: Final = 0.15
_LASTING_US: Final = 100_000_000
"""A burst fills a healthy link for a moment too, so the late readings must be from three different minutes."""
_PROBE_US: Final = 60_000_000
_UNSTEADY_US: Final = 10_000
_TIMES_THE_OTHER_END: Final = 2
_SUMS: Final = {"readings": "sum", "late": "sum", "longest_us": "max", "first_t": "min", "last_t": "max"}


def probed_pairs(found: Analysis) -> pd.DataFrame:
    """Return each pair with enough probes twice, once with each of its ends as the ``node``."""
    rows = found.tables["link_readings"]
    both = pd.concat([rows, rows.rename(columns={"node": "peer", "peer": "node"})])
    pairs = both.groupby(["node", "peer"], as_index=False).agg({**_SUMS, "trip_min_us": "min", "trip_max_us": "max"})
    return pairs[pairs["readings"] >= _READINGS_MIN]


def _judged_pairs(pairs: pd.DataFrame, slow: pd.DataFrame) -> pd.DataFrame:
    """Mark the ``bad`` pairs. A probe is also late if its round trip is far above the pair's best.

    The newest run of late probes is judged by itself, so a long healthy past does not hide it.
    """
    key = ["node", "peer"]
    slow = pd.concat([slow, slow.rename(columns={"node": "peer", "peer": "node"})])
    slow = slow.merge(pairs[[*key, "trip_min_us"]]).sort_values("first_t", kind="stable")
    slow["longest_us"] = slow["longest_us"].clip(lower=slow["trip_us"] - slow["trip_min_us"])
    slow = slow[slow["is_late"] | (slow["trip_us"] >= FAR_US + 3 * slow["trip_min_us"])]
    slow["run"] = (
        (slow["first_t"] - slow.groupby(key)["last_t"].shift() > RECENT_US).groupby([slow[n] for n in key]).cumsum()
    )
    sums = {name: how for name, how in _SUMS.items() if name != "readings"}
    runs = slow.groupby([*key, "run"], as_index=False).agg(sums)
    probes = 2 * ((runs["last_t"] - runs["first_t"]) // _PROBE_US + 1)
    runs = runs.assign(probes=probes)[(runs["late"] >= (_LATE_SHARE_MIN * probes).clip(lower=3))]
    runs = runs[runs["last_t"] - runs["first_t"] >= _LASTING_US].drop_duplicates(key, keep="last")
    rows = pd.concat([runs, slow.groupby(key, as_index=False).agg(sums)]).drop_duplicates(key)
    pairs = pairs.drop(columns=list(sums)).merge(rows, "left").fillna({"late": 0}).astype({"late": "int64"})
    pairs["readings"] = pairs["readings"].clip(upper=pairs["probes"]).clip(lower=pairs["late"]).astype("int64")
    return pairs.assign(bad=pairs["late"] >= (_LATE_SHARE_MIN * pairs["readings"]).clip(lower=2))


def of_links(found: Analysis) -> list[Finding]:
    """Name each node whose probes are late with most of its peers, and each further pair whose probes are late."""
    if not len(found.tables["slow_readings"]) or not len(pairs := probed_pairs(found)):
        return []
    pairs = _judged_pairs(pairs, found.tables["slow_readings"]).assign(pairs=1)
    nodes = pairs.groupby("node").agg({**_SUMS, "bad": "sum", "pairs": "sum"})
    is_bad = (2 * nodes["bad"] > nodes["pairs"]) & _is_lasting(nodes)
    # Of two nodes with a bad link between them, the one with more bad links is the cause. With equally many, either is.
    at_peers = pairs["peer"].map(nodes["bad"].where(is_bad, 0)).where(pairs["bad"], 0).groupby(pairs["node"]).max()
    named = nodes[is_bad & (nodes["bad"] > at_peers)].sort_values("late", ascending=False, kind="stable")
    of_nodes = [_of_node(found, row) for row in named.itertuples()]

    # A thin link delays only the connection that fills it, if its router queues each connection apart.
    single = pairs[pairs["bad"] & _is_lasting(pairs) & (pairs["node"] < pairs["peer"])]
    single = single[~single["node"].isin(named.index) & ~single["peer"].isin(named.index)]
    # If both ends have further bad links, the whole network is slow, and no link is to blame.
    single = single[(single["node"].map(nodes["bad"]) == 1) | (single["peer"].map(nodes["bad"]) == 1)]
    good = pairs[~pairs["bad"]]
    swings_us = (good["trip_max_us"] - good["trip_min_us"]).groupby(good["node"]).min()
    single = single.sort_values("late", ascending=False, kind="stable")
    return capped([*of_nodes, *(_of_pair(found, row, swings_us) for row in single.itertuples())], "links")


def ends_of(links: list[Finding]) -> set[str]:
    """Return the nodes that may be behind the slow links of these findings."""
    ends = (each.subject or each.evidence.get(end) for each in links for end in ("node", "peer"))
    return {each for each in ends if isinstance(each, str)}


def _is_lasting(rows: pd.DataFrame) -> pd.Series:
    return (rows["late"] >= _LATE_MIN) & (rows["last_t"] - rows["first_t"] >= _LASTING_US)


def _of_node(found: Analysis, row: Any) -> Finding:
    text = f"the link of {found.label(row.Index)} {_lateness(row)}; check its connection and load"
    evidence: dict[str, object] = {"late": int(row.late), "probes": int(row.readings)}
    return Finding("look", "slow-link", text, row.Index, int(row.first_t), evidence, _passed(found, row))


def _of_pair(found: Analysis, row: Any, swings_us: pd.Series) -> Finding:
    """Name both ends. ``swings_us``: by how much the round trip has varied on the steadiest good link of each node."""
    cause, advice = "", "check the connection and load of both"
    for end, other in ((row.node, row.peer), (row.peer, row.node)):
        if other in swings_us and swings_us.get(end, 0) >= max(_UNSTEADY_US, _TIMES_THE_OTHER_END * swings_us[other]):
            cause, advice = end, f"check {found.label(end)} first, since its round trips to all others vary too"
    text = f"the link between {found.label(row.node)} and {found.label(row.peer)} {_lateness(row)}; {advice}"
    evidence = {"late": int(row.late), "probes": int(row.readings), "node": row.node, "peer": row.peer}
    return Finding("look", "slow-link", text, cause, int(row.first_t), evidence, _passed(found, row))


def _passed(found: Analysis, row: Any) -> int | None:
    return int(row.last_t) if found.last_t - row.last_t > 3 * _PROBE_US else None


def _lateness(row: Any) -> str:
    return (
        f"holds packets up: {row.late:,} of {row.readings:,} probes since {clock_time(row.first_t)} were late, by up "
        f"to {us_text(row.longest_us)}"
    )
