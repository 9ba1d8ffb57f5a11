"""What waits at the end of a report, by the nodes' own lists."""

from collections.abc import Sequence
from typing import Final

import pandas as pd

from dep2p.traces.schema import BACKLOGS

FOR_MEMBERS: Final = ("absent", "unhandled")
"""The states of messages that wait for a member. The others are those of a reader."""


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
