"""When each node had a reader of a topic: a program, an MQTT session or a capturing queue.

A node also joins topics that it only forwards, as a hub does for its leaves, and nothing is due there. Only for runs
that record no readers (older releases, the simulator, imports) does a join stand for one.
"""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.metrics.topics import SETUP_US

_RUN: Final = ["node_id", "run"]
_PAIR: Final = ["node_id", "topic_id"]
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


def reader_spans(readers: pd.DataFrame, joined: pd.DataFrame, recording: pd.DataFrame) -> pd.DataFrame:
    """(topic_id, node_id, begin, ready, end) of the readers in the runs ``recording``, and of joins in others."""
    own = _united(readers[_is_during(readers, recording)])
    joins = joined.rename(columns={"end": "left_t"}).astype("int64").sort_values("begin")
    own = pd.merge_asof(own.sort_values("begin"), joins, on="begin", by=_PAIR)
    ready = own["ready"].where(own["left_t"] >= own["begin"], own["begin"] + SETUP_US)
    own = own.drop(columns="left_t").assign(ready=ready.astype("int64"))
    return pd.concat([own, joined[~_is_during(joined, recording)]], ignore_index=True)


def absences(spans: pd.DataFrame, recording: pd.DataFrame, settle_us: int) -> pd.DataFrame:
    """Return spans that are never ready, from the end of each reader to its return.

    What is published then is due only if it arrives, as a reliable message does that has waited for the reader.
    """
    rows = spans[_is_during(spans, recording)].sort_values("begin")
    back = rows.groupby(_PAIR)["begin"].shift(-1, fill_value=T_END_US)
    has_restarted = _run_start(rows.assign(begin=back), recording) > rows["end"].to_numpy()
    has_returned = (back < T_END_US) & (has_restarted | (back - rows["end"] <= _RETURN_US))
    end = back.where(has_returned, rows["end"]) + settle_us
    return rows.assign(begin=np.maximum(rows["begin"], rows["end"] - settle_us), ready=T_END_US, end=end)


def _united(spans: pd.DataFrame) -> pd.DataFrame:
    rows = spans.astype("int64").sort_values([*_PAIR, "begin"])
    of_pair = rows.groupby(_PAIR)["end"]
    is_new = (of_pair.cumcount() == 0) | (rows["begin"] > np.roll(of_pair.cummax(), 1))
    ends = {"topic_id": "first", "node_id": "first", "begin": "min", "end": "max"}
    return rows.groupby(is_new.cumsum().to_numpy()).agg(ends)


def _is_during(spans: pd.DataFrame, runs: pd.DataFrame) -> np.ndarray:
    """Mark the spans that end in one of these runs."""
    return _run_start(spans.assign(begin=spans["end"]), runs) >= 0


def _run_start(rows: pd.DataFrame, runs: pd.DataFrame) -> np.ndarray:
    """Return the start of the run in which each row begins; -1 for none of these."""
    moments = rows[["node_id", "begin"]].astype("int64").assign(row=np.arange(len(rows))).sort_values("begin")
    known = runs[["node_id", "first_t", "last_t"]].astype("int64").sort_values("first_t")
    found = pd.merge_asof(moments, known, left_on="begin", right_on="first_t", by="node_id").sort_values("row")
    return found["first_t"].where(found["begin"] <= found["last_t"], -1).to_numpy(dtype=np.int64)
