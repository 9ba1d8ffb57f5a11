"""The one rule for all kinds of work: find the stretch of time in which it has failed, or has been slow.

A *series* is the rows of the table ``work`` for one member and one name, in the order of their steps. A stretch is
judged by its own counts, so neither a long healthy past nor a busy neighbour dilutes it. It must differ from the rest
of its series, or from the other members at that time, by more than chance explains.
"""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.partials import ranges_of
from dep2p.spark_analytics.kernels.work import LOG_UNIT, OK

RECENT_US: Final = 300_000_000
"""Without a sign of recovery, a fault counts as present for this long after it was last seen."""
_STEP: Final = ["bucket", "minute"]
_SPAN: Final = {"calls": "sum", "first_t": "min", "last_t": "max"}
_CALLS_MIN: Final = 5
_LASTING_US: Final = 60_000_000

_FAILED_SHARE_MIN: Final = 0.05
_PAST_FAILURES_MIN: Final = 10
_BLIP_US: Final = 10_000_000
_SUCCESSES_BETWEEN: Final = 40
"""So many successes in a row end a stretch."""
_EVIDENCE_MIN: Final = 8
"""A logarithm of a likelihood ratio."""

_TIMES_THE_OTHERS: Final = 3
_TIMES_ITS_PAST: Final = 5
_SLOWER_THAN_OTHERS_US: Final = 50_000
_SLOWER_THAN_ITS_PAST_US: Final = 250_000
_SCORE_MIN: Final = 5
"""Standard errors. Jobs differ in size, and each round of a pipeline tests each series again."""
_QUEUED_STEPS_MIN: Final = 3
_SPREAD_MIN: Final = 0.1
_SMALL_BYTES: Final = 65_536
"""Below this size, time does not depend on size."""


class FailingStretch(NamedTuple):
    """From ``first_t`` to ``last_t``, so many calls ``failed`` of those that ``came``."""

    first_t: int
    last_t: int
    failed: int
    came: int
    is_current: bool
    earlier: int = 0
    """The failures of the stretches before it, of which the first began at ``earlier_t``."""
    earlier_t: int = 0


def failing_stretch(rows: pd.DataFrame, end_t: int) -> FailingStretch | None:
    """Return the newest stretch of a series that needs a look. ``end_t``: the end of the report."""
    if not (found := [*_failing_stretches(rows, end_t)]):
        return None
    return found[0]._replace(earlier=sum(each.failed for each in found[1:]), earlier_t=found[-1].first_t)


def _failing_stretches(rows: pd.DataFrame, end_t: int) -> Iterator[FailingStretch]:
    ok, bad = (rows[mask].groupby(_STEP).agg(_SPAN) for mask in (rows["outcome"] == OK, rows["outcome"] != OK))
    # A step tells only its first and last success, so the others count as evenly spread between these.
    done = ok["calls"].to_numpy().cumsum()
    times = np.append(0, np.column_stack([ok["first_t"], ok["last_t"] + 1]))
    counts = np.append(0, np.column_stack([done - ok["calls"], done]))

    def successes(since: np.ndarray, until: np.ndarray) -> np.ndarray:
        return np.interp(until, times, counts) - np.interp(since, times, counts)

    failed, first, last = (bad[name].to_numpy() for name in _SPAN)
    all_failed, all_came = failed.sum(), failed.sum() + counts[-1]
    is_bad = failed > _FAILED_SHARE_MIN * (failed + successes(first, last))
    failed, first, last = failed[is_bad], first[is_bad], last[is_bad]
    begins = successes(np.roll(last, 1), first) >= _SUCCESSES_BETWEEN
    for span in reversed(ranges_of(begins.cumsum())):
        count, since, until = int(failed[span].sum()), first[span][0], last[span][-1]
        came = count + round(successes(since, until))
        share, usual = count / came, (all_failed - count + 0.5) / (all_came - came + 1)
        # Three successes show that a total failure is over. It takes more to show that of an occasional one.
        has_recovered = (1 - min(share, 0.8)) ** successes(until, end_t + 1) < 0.01
        is_current = not has_recovered and end_t - until <= max(RECENT_US, 3 * (until - since) / count)
        is_chronic = all_failed > _FAILED_SHARE_MIN * all_came
        evidence = count * math.log(share / usual) - (count - came * usual) if share > usual else 0
        if is_current:
            is_many = count >= _CALLS_MIN or (count == came > 2 and until - since >= _LASTING_US)
        else:
            is_many = count >= _PAST_FAILURES_MIN and (is_chronic or until - since >= _BLIP_US)
        if is_many and share > _FAILED_SHARE_MIN and (is_chronic or evidence >= _EVIDENCE_MIN):
            yield FailingStretch(int(since), int(until), count, came, bool(is_current))


class SlowStretch(NamedTuple):
    """From ``first_t`` to ``last_t``, the ``calls`` of a member took ``own_us`` each, as a geometric mean.

    ``usual_us`` is the time of the other members, or with ``is_of_past`` its own before.
    """

    member: str
    first_t: int
    last_t: int
    calls: int
    own_us: float
    usual_us: float
    is_of_past: bool
    is_current: bool


def timed_steps(rows: pd.DataFrame, pool: list[str]) -> pd.DataFrame:
    """Sum up successes by member and step, with their mean ``log``, in the pools in which some step may be slow.

    A *pool* is the rows that agree in these columns. ``is_queued`` marks times that include the wait behind other work.
    """
    sums = dict.fromkeys(("bytes", "log_sum", "log_squares"), "sum") | _SPAN
    steps = rows.groupby([*pool, "is_queued", "peer", *_STEP], as_index=False).agg(sums)
    log = steps["log_sum"] / steps["calls"] / LOG_UNIT
    variance = steps["log_squares"] / steps["calls"] / LOG_UNIT**2 - log**2
    # Behind a burst, all wait long. The time between two results then tells what each has needed.
    pace_us = steps.groupby([*pool, "peer"])["last_t"].diff() / steps["calls"]
    pace_us = pace_us.fillna((steps["last_t"] - steps["first_t"]) / (steps["calls"] - 1))
    log = np.fmin(log, np.log(pace_us.where(steps["is_queued"]).clip(lower=1_000)))
    steps = steps.assign(log=log, variance=variance)
    quickest, slowest = (steps.groupby(pool)["log"].transform(how) for how in ("min", "max"))
    return steps[(slowest - quickest >= math.log(_TIMES_THE_OTHERS)) & (slowest >= math.log(_SLOWER_THAN_OTHERS_US))]


def slow_stretches(steps: pd.DataFrame, kind: str, trips_us: pd.Series, end_t: int) -> Iterator[SlowStretch]:
    """Judge each member of a pool of `timed_steps`. ``trips_us``: the round trips that its times include.

    The readers of a topic run different programs, and files cross different links, so only their past is a measure.
    A stream may last as long as its caller likes, so it must exceed both measures, and any growth of its content.
    """
    are_alike, is_open_ended = kind not in ("publish", "file"), kind == "stream"
    steps = steps.assign(small_bytes=1 if is_open_ended else _SMALL_BYTES)
    steps = steps.assign(total=steps["log"] * steps["calls"])
    by_step = steps.groupby(_STEP)
    totals, at = by_step.agg({"total": "sum", "calls": "sum", "last_t": "max"}), by_step.ngroup().to_numpy()
    step_t, all_calls, all_total = (totals[name].to_numpy() for name in ("last_t", "calls", "total"))
    for member, rows in steps.groupby("peer").indices.items():
        own, found = steps.iloc[rows], None
        logs, calls, own_t = (own[name].to_numpy() for name in ("log", "calls", "last_t"))
        other_calls = all_calls - np.bincount(at[rows], calls, len(totals))
        if are_alike and (is_shared := other_calls > 0).any():
            # Work may be larger at another time, so only the others of about the same time are the measure.
            means = (all_total - np.bincount(at[rows], logs * calls, len(totals)))[is_shared] / other_calls[is_shared]
            other_t = step_t[is_shared]
            is_near = (own_t >= other_t[0] - _LASTING_US) & (own_t <= other_t[-1] + _LASTING_US)
            usual = np.where(is_near, np.interp(step_t[at[rows]], other_t, means), logs)
            if (span := _slowest_span(logs - usual, calls, _TIMES_THE_OTHERS)) is not None:
                since, until = own["first_t"].iloc[span.start] - _LASTING_US, own_t[span.stop - 1] + _LASTING_US
                rest = steps[steps["last_t"].between(since, until) & (steps["peer"] != member)]
                found = _judged(own, own.iloc[span], rest, usual[span], trips_us.get(member, 0), end_t)
        if (found is not None) == is_open_ended:
            span = _slowest_span(logs - np.quantile(logs, 0.1), calls, _TIMES_ITS_PAST)
            found = None if span is None else _judged(own, own.iloc[span], own.iloc[: span.start], None, 0, end_t)
        if found is not None:
            yield found


def _slowest_span(excess: np.ndarray, calls: np.ndarray, times: int) -> slice | None:
    """Return the consecutive steps that most exceed twice the usual time, if they need ``times`` as long.

    ``excess``: the logarithm of that factor in each step. If the newest steps are slow, they are returned.
    """
    gains = calls * np.minimum(excess - math.log(2), math.log(5))
    sums = np.append(0, gains.cumsum())
    newest = int(np.searchsorted(calls[::-1].cumsum(), _CALLS_MIN)) + 1
    end = len(gains) if gains[-newest:].sum() > 0 else int((sums - np.minimum.accumulate(sums)).argmax())
    span = slice(int(sums[: end + 1].argmin()), end)
    is_slow = calls[span].sum() >= _CALLS_MIN and np.average(excess[span], weights=calls[span]) >= math.log(times)
    return span if is_slow else None


def _judged(
    own: pd.DataFrame, part: pd.DataFrame, rest: pd.DataFrame, others: np.ndarray | None, trip_us: float, end_t: int
) -> SlowStretch | None:
    """Compare a part of a series with the ``rest``: its past, or the members whose mean in each step is ``others``."""
    calls, is_of_past = int(part["calls"].sum()), others is None
    if rest["calls"].sum() < _CALLS_MIN * (1 + is_of_past):
        return None
    (log, variance, size), (usual, usual_variance, usual_size) = _moments(part), _moments(rest)
    usual = usual if others is None else float(np.average(others, weights=part["calls"]))
    own_us, usual_us, since, until = math.exp(log), math.exp(usual), part["first_t"].min(), part["last_t"].max()
    times, more_us = (
        (_TIMES_ITS_PAST, _SLOWER_THAN_ITS_PAST_US) if is_of_past else (_TIMES_THE_OTHERS, _SLOWER_THAN_OTHERS_US)
    )
    is_slow = own_us - trip_us >= max(times * usual_us * max(1, size / usual_size), usual_us + more_us)
    is_current = part.index[-1] == own.index[-1] and end_t - until <= max(RECENT_US, 3 * (until - since) / calls)
    needs_time = is_of_past or part["is_queued"].any() or not is_current
    # A stretch was chosen for its times, so by chance these may vary far less than those of the rest.
    error = math.sqrt(max(variance, usual_variance) / (calls - 1) + usual_variance / (rest["calls"].sum() - 1))
    is_sure = log - usual >= _SCORE_MIN * error
    # What has waited for a member's return is late in one step.
    is_sure &= not part["is_queued"].any() or (part["log"] > usual + math.log(2)).sum() >= _QUEUED_STEPS_MIN
    if is_slow and is_sure and not (needs_time and until - since < _LASTING_US):
        member = own["peer"].iloc[0]
        return SlowStretch(member, int(since), int(until), calls, own_us, usual_us, is_of_past, bool(is_current))
    return None


def _moments(steps: pd.DataFrame) -> tuple[float, float, float]:
    """Return the mean logarithm of the times, its variance, and the mean size."""
    calls = steps["calls"].sum()
    mean = np.average(steps["log"], weights=steps["calls"])
    variance = np.average(steps["variance"] + (steps["log"] - mean) ** 2, weights=steps["calls"])
    return (
        float(mean),
        max(float(variance), _SPREAD_MIN**2),
        max(steps["small_bytes"].iloc[0], steps["bytes"].sum() / calls),
    )
