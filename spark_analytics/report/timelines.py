"""The plots of work, of queues and of the routers' traffic over time: (name, what it shows, SVG)."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.work import LOG_UNIT, OK
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.report import svg
from dep2p.spark_analytics.report.sections import rates, seconds_at, time_axis

_LINES: Final = 6
_TITLES: Final = {"request": "Requests", "stream": "Streams", "file": "Files", "send": "Reliable sends"}


def of_work(found: Analysis) -> list[tuple[str, str, str]]:
    """How much work of each kind succeeded and failed, and how long it took."""
    work, cards = found.tables["work"], list[tuple[str, str, str]]()
    if len(work):
        work = work[(work["side"] == "out") | ~work["node"].isin(found.tables["runs"]["node"])]
        for kind, title in _TITLES.items():
            if len(rows := work[work["kind"] == kind]):
                cards.append((f"{title} over time", "by their ends", rates(found, _outcomes(rows, "succeeded"))))
            if kind == "request":
                cards.append(_times(found, rows, rows["name"], "Time of a request"))
    if len(steps := found.tables["queue_steps"]):
        jobs, published = work[work["kind"] == "job"], steps.groupby("bucket")["published"].sum()
        counts = {**_outcomes(jobs, "finished"), "published": published}
        cards.append(("Jobs over time", "of all queues; each attempt counts", rates(found, counts)))
        cards.append(_times(found, jobs, jobs["queue"] + "/" + jobs["channel"], "Time of a job"))
    return cards


def _outcomes(rows: pd.DataFrame, success: str) -> dict[str, pd.Series]:
    is_ok = rows["outcome"] == OK
    return {name: rows[mask].groupby("bucket")["calls"].sum() for name, mask in ((success, is_ok), ("failed", ~is_ok))}


def _times(found: Analysis, rows: pd.DataFrame, names: pd.Series, title: str) -> tuple[str, str, str]:
    sums = rows[rows["outcome"] == OK].groupby([names, "bucket"])[["log_sum", "calls"]].sum()
    ms, busiest = np.exp(sums["log_sum"] / sums["calls"] / LOG_UNIT) / 1000, sums["calls"].groupby(level=0).sum()
    lines = [
        svg.Series(name, [(seconds_at(found, bucket), value) for bucket, value in ms[name].items()])
        for name in busiest.nlargest(_LINES).index
    ]
    words = "the geometric mean of those that succeeded" + svg.shown_of(len(lines), len(busiest))
    return title, words, svg.plot(lines, svg.Axes("UTC", "ms", x_text=time_axis(found)))


def of_router(found: Analysis) -> list[tuple[str, str, str]]:
    """The bytes of all nodes together, and their control messages if they trace RPCs."""
    copies, rpcs = found.tables["activity"].set_index("bucket"), found.tables["rpc_steps"]
    sent = rpcs[rpcs["k"] == KIND_CODES["send_rpc"]].set_index("bucket")
    sizes = {"first copies": copies["deliver_bytes"], "duplicates": copies["duplicate_bytes"]}
    sizes["control"] = sent["control_bytes"]
    names = {"ihave": "ids in IHAVE", "iwant": "ids in IWANT", "idontwant": "ids in IDONTWANT"}
    control = {label: sent[name] for name, label in (names | {"grafts": "GRAFT", "prunes": "PRUNE"}).items()}
    sizes, control = ({name: values for name, values in each.items() if values.any()} for each in (sizes, control))
    return [
        ("Bytes", "payloads received and control bytes sent, by all nodes", rates(found, sizes, "bytes per second")),
        ("Control traffic", "sent by all nodes", rates(found, control)),
    ]
