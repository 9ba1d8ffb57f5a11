"""Tells idle nodes from frozen ones. A node with heartbeats reports its own stalls, so its pauses mean nothing."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.scope import Clocks
from dep2p.spark_analytics.metrics.runs import by_common_clock, pauses_of

_RUN: Final = ["node_id", "run"]
_TICK_US: Final = 1_000_000


def with_idleness(runs: pd.DataFrame, heartbeats: pd.DataFrame) -> pd.DataFrame:
    """Add ``is_idle``: the run's last event is a heartbeat, so the next one may come a minute later."""
    idle_seq = runs[_RUN].merge(heartbeats, "left", on=_RUN)["idle_seq"]
    return runs.assign(is_idle=idle_seq.to_numpy() == runs["last_seq"].to_numpy())


def pauses(stretches: pd.DataFrame, heartbeats: pd.DataFrame, stalls: pd.DataFrame, clocks: Clocks) -> pd.DataFrame:
    """(node_id, begin, end, usual_us, is_reported): the reported stalls, and the pauses of runs without heartbeats."""
    stalls = stalls[_is_of(stalls, stretches)].drop_duplicates()
    # Up to 0.5.0, a node takes a step of its clock for a stall. The correction before the event removes the step.
    stalls = stalls.assign(begin=stalls["t"] + stalls["rank"], seq_before=stalls["seq"] - 1, end=stalls["t"])
    stalls = by_common_clock(by_common_clock(stalls, clocks, "begin", "seq_before"), clocks, "end")
    reported = stalls[["node_id", "begin", "end"]].assign(usual_us=float(_TICK_US), is_reported=True)
    others = stretches[~_is_of(stretches, heartbeats)]
    if not len(others):
        return reported
    return pd.concat([pauses_of(others).assign(is_reported=False), reported], ignore_index=True)


def _is_of(rows: pd.DataFrame, runs: pd.DataFrame) -> np.ndarray:
    return pd.MultiIndex.from_frame(rows[_RUN]).isin(pd.MultiIndex.from_frame(runs[_RUN]))
