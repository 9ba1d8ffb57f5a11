"""When each node had a reader of a topic: a program, an MQTT session or a capturing queue.

A node also joins topics that it only forwards, as a hub does for its leaves, and nothing is due there. Only for runs
that record no readers (older releases, the simulator, imports) does a join stand for one.
"""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.kernels.due import NO_GROUP
from dep2p.spark_analytics.metrics.topics import GRAFT_US, SETUP_US

_RUN: Final = ["node_id", "run"]
_PAIR: Final = ["node_id", "topic_id"]
_READER: Final = [*_PAIR, "group"]
_STOP_US: Final = 30_000_000
"""How long a node that is stopping may outlive its readers."""
_RETURN_US: Final = 300_000_000
"""How long a reliable message usually waits for a program that has ended."""


def recording_runs(
    runs: pd.DataFrame, releases: pd.DataFrame, restated: pd.DataFrame, readers: pd.DataFrame
) -> pd.DataFrame:
    """Return the runs that record all their readers. Releases have done so since they restate events."""
    restated = restated if len(readers) else restated.head(0)  # a filtered trace
    is_new = releases["version"].astype(str).str.match(r"(?!0\.[0-3]\.)\d+\.\d+\.")
    known = pd.MultiIndex.from_frame(pd.concat([releases.loc[is_new, _RUN], restated[_RUN]]))
    return runs[pd.MultiIndex.from_frame(runs[_RUN]).isin(known)]


def recording_nodes(runs: pd.DataFrame) -> list[int]:
    """Return the nodes that record their readers in all their runs."""
    return sorted(set(runs.loc[runs["records_readers"], "node_id"].tolist()))


def with_groups(changes: pd.DataFrame, workers: pd.DataFrame) -> pd.DataFrame:
    """Add the ``group`` of each reader."""
    rows = changes.merge(workers.astype({"group": "Int64"}), how="left", on=[*_RUN, "peer_id"])
    return rows.assign(group=rows["group"].fillna(NO_GROUP).astype("int64"))


def reader_spans(readers: pd.DataFrame, joined: pd.DataFrame, recording: pd.DataFrame) -> pd.DataFrame:
    """(topic_id, node_id, group, begin, ready, end) of readers in the runs ``recording``, and of joins in others."""
    own = _united(readers[_is_during(readers, recording)])
    joins = joined.rename(columns={"end": "left_t"}).astype("int64").sort_values("begin")
    own = pd.merge_asof(own.sort_values("begin"), joins, on="begin", by=_PAIR)
    ready = own["ready"].where(own["left_t"] >= own["begin"], own["begin"] + SETUP_US)
    ready = ready.mask(ready == own["begin"], ready + GRAFT_US)  # a GRAFT that leaves with the join must still arrive
    own = own.drop(columns="left_t").assign(ready=ready.astype("int64"))
    return pd.concat([own, joined[~_is_during(joined, recording)].assign(group=NO_GROUP)], ignore_index=True)


def absences(spans: pd.DataFrame, recording: pd.DataFrame, settle_us: int) -> pd.DataFrame:
    """Return the spans from the end of each reader to its return.

    A reader that only its node's restart has interrupted misses what is published meanwhile. At any other, that is due
    only if it arrives, as a reliable message does that has waited.
    """
    rows = spans[_is_during(spans, recording)].sort_values("begin").reset_index(drop=True)
    later = rows.groupby(_READER)[["begin", "ready", "end"]].shift(-1, fill_value=T_END_US)
    back, left = later["begin"], rows["end"]
    old, new = _run_at(rows, left, recording), _run_at(rows, back, recording)
    has_restarted = new["first_t"] > left
    has_returned = (back < T_END_US) & (has_restarted | (back - left <= _RETURN_US))
    is_outage = has_restarted & (new["started"] > 0) & (new["up_us"] - old["up_us"] <= _RETURN_US)
    is_outage &= old["last_t"] - left <= _STOP_US
    is_outage &= (left - rows["begin"] > GRAFT_US) | (old["last_t"] - left <= GRAFT_US)  # else it only came and went
    begin = np.maximum(rows["begin"], left - settle_us)
    ready = begin.where(old["stopped"] > 0, left + settle_us)  # a kill also loses the end of the trace
    end = back.where(has_returned, left).mask(is_outage, np.minimum(later["ready"], later["end"]).clip(lower=back))
    return rows.assign(begin=begin, ready=ready.where(is_outage, T_END_US), end=end + settle_us)


def _united(spans: pd.DataFrame) -> pd.DataFrame:
    rows = spans.astype("int64").sort_values([*_READER, "begin"])
    of_pair = rows.groupby(_READER)["end"]
    is_new = (of_pair.cumcount() == 0) | (rows["begin"] > np.roll(of_pair.cummax(), 1))
    ends = {**dict.fromkeys(_READER, "first"), "begin": "min", "end": "max"}
    return rows.groupby(is_new.cumsum().to_numpy()).agg(ends)


def _is_during(spans: pd.DataFrame, runs: pd.DataFrame) -> np.ndarray:
    """Mark the spans that end in one of these runs."""
    return np.asarray(_run_at(spans, spans["end"], runs)["first_t"].notna())


def _run_at(rows: pd.DataFrame, t: pd.Series, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the run of each row's node at ``t``, or NaN. ``up_us``: how long the node has run in all by then."""
    moments = pd.DataFrame({"node_id": rows["node_id"].to_numpy(), "t": t.to_numpy()}, dtype="int64").sort_values("t")
    known = runs[["node_id", "first_t", "last_t", "started", "stopped"]].astype("int64").sort_values("first_t")
    known["up_us"] = (known["last_t"] - known["first_t"]).groupby(known["node_id"]).cumsum() - known["last_t"]
    found = pd.merge_asof(moments, known, left_on="t", right_on="first_t", by="node_id").set_axis(moments.index)
    return found.assign(up_us=found["up_us"] + found["t"])[found["t"] <= found["last_t"]].reindex(range(len(rows)))
