"""Findings about one worker of a queue or a service: it is far slower than the others, keeps failing, or hangs."""

import math
from typing import Any, Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.durations import us_text
from dep2p.spark_analytics.findings.model import Finding, capped, clock_time
from dep2p.spark_analytics.kernels.workers import CHANNEL, HUNG_US, LOG_UNIT
from dep2p.spark_analytics.metrics.analysis import Analysis
from dep2p.spark_analytics.metrics.workers import WORK, typical_us

_JOBS_MIN: Final = 5
_TIMES_THE_OTHERS: Final = 3
_SLOWER_US_MIN: Final = 50_000
_SCORE_MIN: Final = 5
"""Standard errors. Jobs differ in size, and each round of a pipeline tests each worker again."""
_SPREAD_MIN: Final = 0.1 * LOG_UNIT
_SUMS: Final = ["finished", "log_sum", "log_squares"]
_FAILURES_MIN: Final = 3
_FAILURES_IN_A_MIXED_STEP_MIN: Final = 10
_FAILING_US: Final = 60_000_000
_RETRY_US: Final = 1_200_000_000
"""Longer than the longest default pause between two attempts."""
_STOP_US: Final = 60_000_000
_TIMES_THE_LONGEST: Final = 10


def of_workers(found: Analysis, on_slow_links: set[str]) -> list[Finding]:
    """Name each slow or stuck worker. A broker cannot tell the time of a job from that on a slow link."""
    steps = found.tables["worker_steps"]
    if not len(steps):  # pandas takes its time even over empty tables
        return []
    stuck = _failing(found, steps[steps["name"] == ""])
    hung = [each for each in _hung(found, steps) if each.subject not in {one.subject for one in stuck}]
    is_timed = (steps["finished"] > 0) & ((steps["name"] != "") | ~steps["node"].isin(on_slow_links))
    return capped(stuck + hung, "workers") + capped(_slow(found, steps[is_timed]), "workers")


def _slow(found: Analysis, steps: pd.DataFrame) -> list[Finding]:
    """Compare each worker with those that worked in the same steps, since jobs may be larger at another time."""
    work = [*WORK, "is_exact"]
    others = steps.groupby([*work, "bucket"])[_SUMS].transform("sum") - steps[_SUMS]
    steps = steps.join(others.add_prefix("other_"))
    steps = steps[steps["other_finished"] > 0].sort_values("bucket", ascending=False, kind="stable")
    # Each row sums up the time from its step to the end, so a worker that has lately become slow is found too.
    columns = [*_SUMS, *(f"other_{name}" for name in _SUMS)]
    since = steps.assign(**steps.groupby([*work, "node"])[columns].cumsum())
    since = since[(since["finished"] >= _JOBS_MIN) & (since["other_finished"] >= _JOBS_MIN)]
    (own, own_error), (usual, usual_error) = (_mean_and_error(since, prefix) for prefix in ("", "other_"))
    since = since.assign(excess=own - usual, score=(own - usual) / np.hypot(own_error, usual_error))
    is_still_slow = since.groupby([*work, "node"])["excess"].transform("first") >= math.log(2) * LOG_UNIT
    is_slow = (since["excess"] >= math.log(_TIMES_THE_OTHERS) * LOG_UNIT) & (since["score"] >= _SCORE_MIN)
    clearest = since[is_slow & is_still_slow].sort_values("score", ascending=False, kind="stable")
    trips = found.tables["round_trips"].set_index("peer")["p50_us"]
    named = (_slow_finding(found, row, trips) for row in clearest.drop_duplicates([*WORK, "node"]).itertuples())
    return list(filter(None, named))


def _mean_and_error(rows: pd.DataFrame, prefix: str) -> tuple[pd.Series, pd.Series]:
    jobs, total, squares = (rows[prefix + name] for name in _SUMS)
    variance = (squares / jobs - (total / jobs) ** 2).clip(lower=_SPREAD_MIN**2)
    return total / jobs, np.sqrt(variance / (jobs - 1))


def _slow_finding(found: Analysis, row: Any, round_trips: pd.Series) -> Finding | None:
    own_us, usual_us = typical_us(row.log_sum, row.finished), typical_us(row.other_log_sum, row.other_finished)
    # A broker's times include the way to the worker and back.
    net_us = own_us - (0 if row.name else round_trips.get(row.node, 0))
    if net_us < max(_TIMES_THE_OTHERS * usual_us, usual_us + _SLOWER_US_MIN):
        return None
    is_in_seconds = 0.995e6 <= own_us < 120e6 and usual_us >= 0.0995e6  # one unit makes them easier to compare
    own, usual = (f"{us / 1e6:.1f} s" if is_in_seconds else us_text(us) for us in (own_us, usual_us))
    what = f"a request for {row.name}" if row.name else f"a job of {row.queue}/{row.channel}"
    text = f"{found.label(row.node)} needs {own} for {what}; the others {usual}"
    evidence = {
        "typical_ms": round(own_us / 1000, 1),
        "others_ms": round(usual_us / 1000, 1),
        "jobs": int(row.finished),
    }
    return Finding("look", "slow-worker", text, row.node, evidence=dict(evidence))


def _failing(found: Analysis, steps: pd.DataFrame) -> list[Finding]:
    """Find the workers that have only failed since their last success, and still do."""
    worker = [*CHANNEL.split(), "node"]
    finished_t = steps.groupby(worker)["finished_t"].transform("max").fillna(0)
    # A step that has both tells only that its last failure came later, and not how many did.
    is_after = steps["first_failed_t"] > finished_t
    is_mixed = (steps["failed_t"] > finished_t) & (steps["failed"] >= _FAILURES_IN_A_MIXED_STEP_MIN)
    rows = steps.assign(since_t=np.maximum(steps["first_failed_t"], finished_t))[is_after | is_mixed]
    rows = rows.groupby(worker, as_index=False).agg({"failed": "sum", "since_t": "min", "failed_t": "max"})
    is_lasting = (rows["failed"] >= _FAILURES_MIN) & (rows["failed_t"] - rows["since_t"] >= _FAILING_US)
    return [
        Finding(
            "bad",
            "stuck-reader",
            f"the worker of {row.queue}/{row.channel} at {found.label(row.node)} has failed on each job since "
            f"{clock_time(row.since_t)} ({row.failed:,} attempts): its program's log has the cause",
            row.node,
            int(row.since_t),
            {"state": "failing", "failures": int(row.failed)},
        )
        for row in rows[is_lasting & (rows["failed_t"] >= found.last_t - _RETRY_US)].itertuples()
    ]


def _hung(found: Analysis, steps: pd.DataFrame) -> list[Finding]:
    """Find the jobs that are held far longer than any finished one of their channel was."""
    brokers = found.tables["runs"].sort_values("first_t").drop_duplicates("node", keep="last")[["run", "last_t"]]
    longest = steps[steps["finished"] > 0].groupby(CHANNEL.split(), as_index=False)["held_us"].max()
    rows = found.tables["held_jobs"].merge(brokers.drop_duplicates("run"), on="run")
    released = found.tables["late_releases"]  # a worker that is stopped with the trace gives its jobs back
    rows = pd.concat([rows, released[released["last_t"] >= found.last_t - _STOP_US]]).sort_values(
        "since_t", kind="stable"
    )
    rows = rows.drop_duplicates([*CHANNEL.split(), "peer"]).merge(longest, on=CHANNEL.split())
    rows = rows.assign(age_us=rows["last_t"].clip(upper=found.last_t) - rows["since_t"])
    return [
        Finding(
            "bad",
            "stuck-reader",
            f"the worker of {row.queue}/{row.channel} at {found.label(row.peer)} hangs: it has held a job since "
            f"{clock_time(row.since_t)}, for {us_text(row.age_us)}, and the longest other took {us_text(row.held_us)}",
            row.peer,
            int(row.since_t),
            {"state": "hung", "waiting": int(row.jobs)},
        )
        for row in rows[rows["age_us"] > np.maximum(HUNG_US, _TIMES_THE_LONGEST * rows["held_us"])].itertuples()
    ]
