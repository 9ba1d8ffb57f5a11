"""The figures of workers and of batches."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.workers import LOG_UNIT
from dep2p.spark_analytics.metrics.figures import BatchFigures, SlowJobFigures, WorkerFigures

WORK: Final = ["namespace", "queue", "channel", "name"]
"""The columns that say what a worker works on: a channel, or the service ``name``."""


def typical_us(log_sum: float, jobs: float) -> float:
    """Return the geometric mean of some jobs' times. Unlike the mean, a few long jobs hardly move it."""
    return float(np.exp(log_sum / jobs / LOG_UNIT))


def worker_figures(steps: pd.DataFrame, most: int) -> list[WorkerFigures]:
    """Return a row for each worker, at most ``most``. Those of the busiest channel or service come first."""
    if not len(steps):
        return []
    sums = {**dict.fromkeys(("finished", "failed", "log_sum"), "sum"), "longest_us": "max"}
    rows = steps.groupby([*WORK, "node"], as_index=False).agg(sums)
    rows["busy"] = -rows.groupby(WORK)["finished"].transform("sum")
    return [
        WorkerFigures(
            namespace=row.namespace,
            queue=row.queue,
            channel=row.channel,
            name=row.name,
            node=row.node,
            finished=int(row.finished),
            failed=int(row.failed),
            typical_ms=round(typical_us(row.log_sum, row.finished) / 1000, 1) if row.finished else None,
            longest_ms=int(row.longest_us) / 1000 if row.finished else None,
        )
        for row in rows.sort_values("busy", kind="stable").head(most).itertuples()
    ]


def batch_figures(batches: pd.DataFrame, jobs: pd.DataFrame, most: int) -> list[BatchFigures]:
    """Return the ``most`` newest batches."""
    return [
        BatchFigures(
            namespace=row.namespace,
            queue=row.queue,
            name=row.name,
            jobs=int(row.jobs),
            finished=int(row.finished),
            duration_ms=int(row.last_t - row.first_t) / 1000,
            slowest=[
                SlowJobFigures(
                    job=int(job.job),
                    node=job.peer if isinstance(job.peer, str) else None,
                    service_ms=-int(job.rank) / 1000,
                )
                for job in jobs[jobs["batch_id"] == row.batch_id].itertuples()
            ],
        )
        for row in batches.nlargest(most, "last_t").itertuples()
    ]
