"""Meshes and subscriptions over time: from the changes that nodes recorded, in pandas; sampled in numpy.

Changes are few (one event in hundreds, a thousand in a trace of a million), so the driver works on them.
"""

from collections.abc import Sequence

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.intervals import points_within
from dep2p.spark_analytics.kernels.partials import mixed
from dep2p.spark_analytics.kernels.snapshots import peer_bits
from dep2p.spark_analytics.metrics.runs import columns_of


def subscriptions(found: pd.DataFrame, runs: pd.DataFrame, *kept: str) -> pd.DataFrame:
    """(topic_id, node_id, begin, end, *kept): from when to when each node was subscribed, by its own events.

    ``runs`` has (node_id, run, last_t). A subscription ends with a leave or with the run.
    """
    keys = ["node_id", "run", "topic_id", "peer_id"]
    rows = _in_order(_of_kinds(found, "join", "leave"), keys)
    joins = (rows["k"] == KIND_CODES["join"]).to_numpy()
    goes_on = joins & np.roll(joins, 1) & _as_before(rows, keys) & rows["is_restated"].to_numpy()
    rows = _with_ends(rows[~goes_on], keys, runs)
    columns = ["topic_id", "node_id", "begin", "end", *kept]
    return rows.loc[rows["k"] == KIND_CODES["join"], columns].reset_index(drop=True)


def peer_links(found: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """(node_id, peer_id, end, open): the last pub/sub stream of each run to each peer, in each realm."""
    keys = ["node_id", "run", "peer_id", "realm_id"]
    rows = _with_ends(_in_order(_of_kinds(found, "add_peer", "remove_peer"), keys), keys, runs)
    rows = rows[rows["open"]]
    is_open = rows["k"] == KIND_CODES["add_peer"]
    return rows.assign(end=rows["end"].where(is_open, rows["t"]), open=is_open)[["node_id", "peer_id", "end", "open"]]


def mesh_sessions(found: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """(node_id, topic_id, peer_id, begin, end, open): from each GRAFT to the PRUNE, a leave, or the peer's going.

    A GRAFT while in the mesh changes nothing. The end of a run ends what is open then; ``open`` says so.
    """
    link = ["node_id", "run", "topic_id", "peer_id"]
    kinds = (("graft", "prune"), ("remove_peer",), ("leave",))
    found = _in_order(pd.concat([_of_kinds(found, *each) for each in kinds]), ["node_id", "run"])
    found = found.assign(seq=np.arange(len(found)), up=found["k"] == KIND_CODES["graft"])
    grafts, removals = found[found["up"]], _of_kinds(found[found["peer_id"] != 0], "remove_peer")
    gone = _next_ends(grafts, removals, "node_id run peer_id realm_id")
    left = _next_ends(grafts, _of_kinds(found, "leave"), "node_id run topic_id")
    rows = _in_order(pd.concat([_of_kinds(found, "graft", "prune"), gone, left], ignore_index=True), link)
    up = rows["up"].to_numpy(dtype=bool)
    was = np.concatenate([[False], up[:-1]]) & _as_before(rows, link)
    rows = _with_ends(rows[up != was], link, runs)
    chosen = ["node_id", "topic_id", "peer_id", "begin", "end", "open"]
    return rows.loc[rows["up"].astype(bool), chosen].reset_index(drop=True)


def _next_ends(grafts: pd.DataFrame, ends: pd.DataFrame, keys: str) -> pd.DataFrame:
    """Return a row that closes each graft's link at the next of ``ends`` with the same keys. Both are in order."""
    key, (seq, t) = mixed(*columns_of(ends, keys)), columns_of(ends, "seq t")
    previous = ends["seq"].groupby(key).shift(fill_value=-1).to_numpy()
    graft, end = points_within((mixed(*columns_of(grafts, keys)), grafts["seq"].to_numpy()), (key, previous, seq))
    return grafts.iloc[graft].assign(seq=seq[end], t=t[end], up=False)


def leaves(snapshots: pd.DataFrame, sessions: pd.DataFrame) -> np.ndarray:
    """Return the nodes that are in no mesh by design: their snapshots name their hubs, and they never graft."""
    return np.setdiff1d(snapshots.loc[snapshots["digest"] != 0, "node_id"], sessions["node_id"])


def watched(observed: pd.DataFrame) -> pd.DataFrame:
    """(node_id, begin, end): when the meshes of each node are known."""
    return observed[observed["known_t"] >= 0].rename(columns={"known_t": "begin", "last_t": "end"})


def churn(found: pd.DataFrame) -> pd.DataFrame:
    """(node_id, topic_id, grafts, prunes) over the whole trace."""
    rows = _of_kinds(found[~found["is_restated"]], "graft", "prune")
    counted = rows[["node_id", "topic_id"]].assign(
        grafts=(rows["k"] == KIND_CODES["graft"]).astype("int64"),
        prunes=(rows["k"] == KIND_CODES["prune"]).astype("int64"),
    )
    return counted.groupby(["node_id", "topic_id"], as_index=False).sum()


def unjoined(receivers: pd.DataFrame, joined: pd.DataFrame, routes: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """The subscriptions of nodes without a join, in a filtered trace: their whole runs, for delivered topics."""
    pair = ["topic_id", "node_id"]
    receivers = receivers.loc[receivers["node_id"].isin(runs["node_id"]), pair].drop_duplicates()
    joins = joined[pair].drop_duplicates().rename(columns={"topic_id": "route_id"})
    explained = receivers.merge(routes).merge(joins)[pair].drop_duplicates()
    silent = receivers.merge(explained, "left", on=pair, indicator=True)
    spans = runs[["node_id", "first_t", "last_t"]].rename(columns={"first_t": "begin", "last_t": "end"})
    return silent.loc[silent["_merge"] == "left_only", pair].merge(spans, on="node_id")


def checked(snapshots: pd.DataFrame, sessions: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """(node_id, topic_id, t, agrees): whether a snapshot has the peers that the events before it put into the mesh."""
    agrees = snapshots["digest"].to_numpy() == 0
    links = sessions.groupby(["node_id", "topic_id"]).indices if len(snapshots) else {}
    for key, rows in snapshots.groupby(["node_id", "topic_id"]).indices.items():
        if key in links:
            mine = sessions.iloc[links[key]]
            # A link that was open at the end of a run is gone when the node's next run starts.
            starts = np.sort(runs.loc[runs["node_id"] == mine["node_id"].iloc[0], "first_t"].to_numpy(dtype=np.int64))
            later = np.searchsorted(starts, mine["end"], "right")
            ends = np.where(mine["open"], np.append(starts, 0)[later], mine["end"])
            closed = mine.assign(end=ends)[~mine["open"] | (later < len(starts))]
            times = np.concatenate([mine["begin"], closed["end"]])
            order = np.argsort(times)
            digests = np.bitwise_xor.accumulate(np.append(0, np.append(mine["peer_id"], closed["peer_id"])[order]))
            t, digest = (snapshots[name].to_numpy()[rows] for name in ("t", "digest"))
            # A change in the snapshot's own microsecond may have come before or after it.
            before, after = (digests[np.searchsorted(times[order], t, side)] for side in ("left", "right"))
            agrees[rows] = (before == digest) | (after == digest)
    return snapshots[["node_id", "topic_id", "t"]].assign(agrees=agrees)


def without_stale(sessions: pd.DataFrame, differing: pd.DataFrame) -> pd.DataFrame:
    """End each link that two snapshots lack, at the first: one lost PRUNE would keep it for the rest of the run."""
    of_links, of_snapshots = (mixed(*columns_of(rows, "node_id topic_id")) for rows in (sessions, differing))
    (peer, begin, end), t = columns_of(sessions, "peer_id begin end"), differing["t"].to_numpy()
    snapshot, link = points_within((of_snapshots, t), (of_links, begin + 1, end - 1))
    lacks = peer_bits(peer[link]) & ~differing["bits"].to_numpy()[snapshot] != 0
    times = pd.Series(t[snapshot[lacks]]).groupby(sessions.index[link[lacks]])
    ends, found = times.min()[times.size() > 1], sessions.copy()
    found.loc[ends.index, "end"], found.loc[ends.index, "open"] = ends, False
    return found


def disconnects(found: pd.DataFrame) -> pd.DataFrame:
    """(node_id, peer_id, times, closed_t, reopened_t): how often the stream to a peer closed, the last such time, and
    when it was open again, or -1."""
    link = ["node_id", "peer_id"]
    closed = _of_kinds(found, "remove_peer").groupby(link)["t"].agg(times="size", closed_t="max")
    opened = _of_kinds(found, "add_peer").merge(closed.reset_index(), on=link)
    reopened = opened[opened["t"] >= opened["closed_t"]].groupby(link)["t"].min()
    return closed.assign(reopened_t=reopened.reindex(closed.index, fill_value=-1)).reset_index()


def _of_kinds(found: pd.DataFrame, *kinds: str) -> pd.DataFrame:
    return found[found["k"].isin([KIND_CODES[kind] for kind in kinds])]


def _in_order(rows: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Sort by keys, then in the order in which the node wrote them."""
    order = np.lexsort([rows[name].to_numpy(dtype=np.int64) for name in ("t", "seq", *reversed(keys))])
    return rows.iloc[order]


def _as_before(rows: pd.DataFrame, keys: Sequence[str]) -> np.ndarray:
    """Whether each row has the keys of the one before."""
    values = rows[list(keys)].to_numpy(dtype=np.int64)
    same = np.zeros(len(rows), dtype=bool)
    same[1:] = (values[1:] == values[:-1]).all(axis=1)
    return same


def _with_ends(rows: pd.DataFrame, keys: Sequence[str], runs: pd.DataFrame) -> pd.DataFrame:
    """``begin``: the time of each row; ``end``: that of the next with the same keys, else the end of the run."""
    follows = np.append(_as_before(rows, keys)[1:], False)[: len(rows)]
    t = rows["t"].to_numpy(dtype=np.int64)
    last_t = rows[["node_id", "run"]].merge(runs[["node_id", "run", "last_t"]], "left", on=["node_id", "run"])["last_t"]
    ends = np.where(follows, np.append(t[1:], 0)[: len(rows)], last_t.to_numpy(dtype=np.int64))
    return rows.assign(begin=t, end=ends, open=~follows)
