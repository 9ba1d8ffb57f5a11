"""The times that a node's trace does not cover, and whether the node was running then."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.holes import TraceHoles
from dep2p.spark_analytics.kernels.intervals import overlapping, points_within
from dep2p.spark_analytics.metrics.runs import CLOSING_US, columns_of

_RUN: Final = ["node_id", "run"]


def holes_of(observed: pd.DataFrame, changes: pd.DataFrame, stopped_traces: pd.DataFrame | None) -> pd.DataFrame:
    """(node_id, begin, running_t, end): the hole after each observed span; see `TraceHoles`.

    A node ran all the time if files of its run are missing, or if only its trace was stopped. Otherwise it ran from
    when a peer connected to it. ``stopped_traces`` is None for the surveys that releases before 0.8.0 have stored.
    """
    spans = observed.sort_values(["node_id", "first_t"], ignore_index=True)
    later = spans.groupby("node_id")[["run", "first_t"]].shift(-1, fill_value=T_END_US)
    node, begin = columns_of(spans, "node_id last_t")
    end = later["first_t"].to_numpy(dtype=np.int64)
    kept_running = later["run"] == spans["run"]
    if stopped_traces is not None:
        kept_running |= pd.MultiIndex.from_frame(spans[_RUN]).isin(pd.MultiIndex.from_frame(stopped_traces[_RUN]))
    running_t = np.where(kept_running, begin, end)

    peer, t = columns_of(changes[(changes["k"] == KIND_CODES["add_peer"]) & ~changes["is_restated"]], "peer_id t")
    connection, hole = points_within((peer, t), (node, begin + 1, end))
    np.minimum.at(running_t, hole, t[connection])
    return pd.DataFrame({"node_id": node, "begin": begin, "running_t": running_t, "end": end})[begin < end]


def hole_columns(holes: pd.DataFrame) -> TraceHoles:
    """Return the rows of `holes_of` as the kernels take them."""
    return TraceHoles(*columns_of(holes, "node_id begin running_t end"))


def readers_in_holes(spans: pd.DataFrame, holes: pd.DataFrame, settle_us: int) -> pd.DataFrame:
    """Continue the readers' spans that reach a hole through that hole, if their node ran in it."""
    node, begin, running_t, end = hole_columns(holes[holes["running_t"] < holes["end"]])
    closing_t = np.where(running_t > begin, begin - CLOSING_US, begin)  # a node that stops closes its readers first
    span, hole = overlapping(columns_of(spans, "node_id begin end"), (node, closing_t, begin))
    rows = spans.iloc[span]
    return rows.assign(
        begin=np.maximum(rows["begin"], begin[hole] - settle_us),
        ready=np.maximum(rows["ready"], running_t[hole] - settle_us),
        end=end[hole] + settle_us,
    )
