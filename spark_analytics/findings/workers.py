"""Findings about workers that hang. Such a job has no result, so the table ``work`` does not show it."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, clock_time
from dep2p.spark_analytics.kernels.work import OK
from dep2p.spark_analytics.kernels.workers import HUNG_US
from dep2p.spark_analytics.metrics.analysis import Analysis

_CHANNEL: Final = ["namespace", "queue", "channel", "broker"]
_STOP_US: Final = 60_000_000
_TIMES_THE_LONGEST: Final = 10


def of_hung_workers(found: Analysis) -> list[Finding]:
    """Find the jobs that are held far longer than any finished one of their channel was."""
    work = found.tables["work"].rename(columns={"node": "broker"})
    if not len(work := work[(work["kind"] == "job") & (work["outcome"] == OK)]):
        return []
    brokers = found.tables["runs"].sort_values("first_t").drop_duplicates("node", keep="last")[["run", "last_t"]]
    longest = work.groupby(_CHANNEL, as_index=False)["held_us"].max()
    rows = found.tables["held_jobs"].merge(brokers.drop_duplicates("run"), on="run")
    released = found.tables["late_releases"]  # a worker that is stopped with the trace gives its jobs back
    rows = pd.concat([rows, released[released["last_t"] >= found.last_t - _STOP_US]]).sort_values(
        "since_t", kind="stable"
    )
    rows = rows.drop_duplicates([*_CHANNEL, "peer"]).merge(longest, on=_CHANNEL)
    rows = rows.assign(age_us=rows["last_t"].clip(upper=found.last_t) - rows["since_t"])
    return [
        Finding(
            "bad",
            "stuck-reader",
            f"the worker of {row.queue}/{row.channel} at {found.label(row.peer)} hangs: it has held a job since "
            f"{clock_time(row.since_t)}, for {us_text(row.age_us)}, and the longest other took {us_text(row.held_us)}",
            row.peer,
            int(row.since_t),
            {"state": "hung", "waiting": int(row.jobs), "service": f"{row.queue}/{row.channel}"},
        )
        for row in rows[rows["age_us"] > np.maximum(HUNG_US, _TIMES_THE_LONGEST * rows["held_us"])].itertuples()
    ]
