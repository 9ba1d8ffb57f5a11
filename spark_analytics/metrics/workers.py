"""The figures of workers, of what waits for them, and of batches."""

from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.work import LOG_UNIT, OK
from dep2p.spark_analytics.metrics.figures import BatchFigures, SlowJobFigures, WorkerFigures

WORK: Final = ["namespace", "queue", "channel", "name"]
"""The columns that say what a worker works on: a channel, or the service ``name``."""


def typical_us(log_sum: float, jobs: float) -> float:
    """Return the geometric mean of some jobs' times. Unlike the mean, a few long jobs hardly move it."""
    return float(np.exp(log_sum / jobs / LOG_UNIT))


def channel_counts(tables: dict[str, pd.DataFrame], last_t: int) -> pd.DataFrame:
    """Return what each channel's queue has got in the trace (``published``), and how much of that is ``waiting``.

    A message whose delay has not ended does not wait.
    """
    queue, steps = ["namespace", "queue", "broker"], tables["queue_steps"]
    snapshot_t = tables["last_snapshots"].set_index("node")["last_t"]
    steps = steps.assign(newer=steps["published"].where(~(steps["last_t"] < steps["broker"].map(snapshot_t)), 0))
    steps["delayed"] *= steps["due_t"] > last_t
    queues = steps.groupby(queue, as_index=False)[["published", "newer", "delayed"]].sum()
    channels = steps[steps["channel"] != ""].groupby([*queue, "channel"], as_index=False)["ended"].sum()
    rows = queues.merge(channels, "left", on=queue).fillna({"channel": "", "ended": 0})
    # A channel that has a filter, or was added later, does not get all. No more can wait than its queue holds.
    depths = tables["depths"]
    held = depths[depths["last_t"] >= depths["node"].map(snapshot_t)].groupby(["node", "name"])["items"].last()
    items = [held.get((row.broker, f"queue:{row.namespace}/{row.queue}"), 0) for row in rows.itertuples()]
    waiting = (rows["published"] - rows["ended"] - rows["delayed"]).clip(0, rows["newer"] + items)
    return rows[[*queue, "channel", "published"]].assign(waiting=waiting.astype("int64"))


def worker_rows(work: pd.DataFrame) -> pd.DataFrame:
    """Return the jobs and the answered requests of each worker, which is the ``node``."""
    is_answer = (work["kind"] == "request") & (work["side"] == "in")
    rows = work[(is_answer | (work["kind"] == "job")) & work["peer"].notna()]
    is_ok = rows["outcome"] == OK
    sums = {name: rows[name] * is_ok for name in ("log_sum", "longest_us")}
    rows = rows.assign(node=rows["peer"], finished=rows["calls"] * is_ok, failed=rows["calls"] * ~is_ok, **sums)
    how = {**dict.fromkeys(("finished", "failed", "log_sum"), "sum"), "longest_us": "max"}
    return rows.groupby([*WORK, "node"], as_index=False).agg(how)


def worker_figures(work: pd.DataFrame, most: int) -> list[WorkerFigures]:
    """Return a row for each worker, at most ``most``. Those of the busiest channel or service come first."""
    if not len(work):
        return []
    rows = worker_rows(work)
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
