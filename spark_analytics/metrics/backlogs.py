"""What waits at the end of a report, by the nodes' own lists."""

from collections.abc import Sequence
from typing import Final

import pandas as pd

from dep2p.traces.schema import BACKLOGS

FOR_MEMBERS: Final = ("absent", "unhandled")
"""The states of messages that wait for a member. The others are those of a reader."""
_STOP_US: Final = 30_000_000
"""How long a node that is stopping may outlive its readers."""


def last_backlogs(
    entries: pd.DataFrame, runs: pd.DataFrame, last_t: int, nodes: Sequence[int], peers: Sequence[int]
) -> pd.DataFrame:
    """Return the entries of each node's last list before ``last_t``, with its time ``t``. An empty selection is all.

    A run writes no list while nothing waits, so the lists of earlier runs do not count.
    """
    current = runs[runs["first_t"] <= last_t].sort_values("first_t").drop_duplicates("node_id", keep="last")
    rows = entries.merge(current[["node_id", "run"]])
    begins = rows["seq"].where(rows["state"] == BACKLOGS).groupby(rows["node_id"]).transform("max")
    rows = rows[rows["seq"] > begins]
    for column, wanted in (("node_id", nodes), ("peer_id", peers)):
        rows = rows[rows[column].isin(wanted)] if wanted else rows
    is_captured = (rows["topic"] != "") & (rows["name"] != "")  # each copy of a capture lists the same messages
    is_copy = rows.sort_values("messages", kind="stable").duplicated(["peer_id", "realm_id", "topic", "name"], "last")
    rows = rows[~(is_captured & (rows["peer_id"] != 0) & is_copy.reindex(rows.index))]
    return rows.assign(t=-rows["rank"]).drop(columns=["rank", "seq", "run"]).sort_values("since_t", kind="stable")


def with_pooled(tables: dict[str, pd.DataFrame]) -> dict[str, pd.DataFrame]:
    """Add to ``topic_sums`` and ``outages`` what waits in the one copy that offline subscribers share.

    No event names these subscribers, or tells when such a copy expires. So a message counts for each reader that went
    off before it, up to the number that the publishers list for that reader.
    """
    pooled, outages, sums = tables["pooled"], tables["outages"], tables["topic_sums"]
    if not len(pooled):
        return {}
    away = outages[~outages["is_over"].astype(bool)].drop_duplicates("node_id", keep="last")
    spans = tables["reader_spans"].merge(away[["node_id", "begin"]].rename(columns={"begin": "left_t"}))
    readers = spans[spans["end"] >= spans["left_t"] - _STOP_US].merge(tables["routes"], on="route_id")
    rows = pooled.merge(readers[["topic_id", "node_id", "left_t"]].drop_duplicates()).query("last_t >= left_t")
    rows = rows.sort_values("last_t", ascending=False, kind="stable")
    listed = tables["backlogs"].query("topic != ''").groupby("peer_id")["messages"].sum()
    counted = away.set_index("node_id")["waiting"]
    room = (listed.reindex(counted.index, fill_value=0) - counted).reindex(rows["node_id"]).to_numpy()
    newer = rows.groupby("node_id")["messages"].cumsum() - rows["messages"]
    waiting = (room - newer).clip(lower=0).clip(upper=rows["messages"])

    def added(to: pd.DataFrame, key: str, is_wanted: pd.Series) -> pd.DataFrame:
        more = waiting.groupby(rows[key]).sum().reindex(to[key], fill_value=0).to_numpy()
        return to.assign(waiting=to["waiting"] + more * is_wanted)

    return {
        "topic_sums": added(sums, "topic_id", sums["published"] == 1),
        "outages": added(outages, "node_id", outages["outage"].isin(away["outage"])),
    }
