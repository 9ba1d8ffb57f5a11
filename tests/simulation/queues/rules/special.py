"""Urgent jobs come first, long ones get their time, cancelled ones stay away, and a pause holds."""

import math

from tests.simulation.queues.history import Outcome
from tests.simulation.queues.plan import FIRST_LIMIT_S

PASSED_S = 15
"""For so long a job may still be passed by those that workers had prefetched."""
_NOTICE_S = 5
"""A raised limit reaches a job that has this much time left, and a pause reaches a shard that is back for so long."""


def passed_over(history):
    """Outside FIFO channels, no job begins while one of its partition with a higher priority has waited for 15 s."""
    begun = [] if history.plan.is_fifo else [each for each in history.wanted_jobs() if each.runs]
    # A busy worker of a distributed queue may hold the urgent job for a second, in which the other fills its window.
    allowed = history.workers[0].slots if history.plan.shards else 0
    for urgent in (each for each in begun if each.priority):
        passing = [each for each in begun if each.partition == urgent.partition and _passes(history, each, urgent)]
        yield from (f"{urgent.name} by {each.name} at {each.runs[0].began_s:.0f}" for each in passing[allowed:])


def _passes(history, job, urgent):
    at_s = job.runs[0].began_s
    if job.priority >= urgent.priority or not urgent.accepted_s + PASSED_S < at_s < urgent.runs[0].began_s:
        return False
    return not any(each.may_affect(at_s - PASSED_S, at_s) for each in history.faults)


def cut_short(history):
    """Once the time limit is raised, no job is stopped at the old one, whatever faults came between."""
    for job in (each for each in history.jobs.values() if each.is_long):
        for run in (each for each in job.runs if each.outcome in (Outcome.CANCELLED, Outcome.SKIPPED)):
            limit_s = run.began_s + FIRST_LIMIT_S
            was_hit = history.faults_that_hit(job, run.worker, run.began_s, run.ended_s)
            # A thread cannot be stopped, so its end does not tell when it lost its job.
            is_at_limit = not was_hit if history.plan.has_threads else abs(run.ended_s - limit_s) < _NOTICE_S
            if is_at_limit and history.raised_s + _NOTICE_S < limit_s and run.ended_s < history.ended_s:
                yield f"{job.name} at {run.ended_s:.0f}"


def not_called_off(history):
    """A job that was reported as cancelled does not run, unless a fault had just left it with a lost worker."""
    for job in (each for each in history.jobs.values() if each.cancelled_s < math.inf):
        if not history.faults_that_hit(job, None, job.cancelled_s, job.cancelled_s):
            yield from (f"{job.name} at {run.began_s:.0f}" for run in job.runs if run.ended_s > job.cancelled_s)


def wrong_outcome(history):
    """Each job of a batch has exactly one outcome, which no later read replaces, and which a run of it has caused."""
    first = {}
    for outcomes in history.batch_reads:
        if len({index for index, _, _ in outcomes}) < len(outcomes):
            yield f"one block had a job twice: {outcomes}"
        for index, *outcome in outcomes:
            if first.setdefault(index, outcome) != outcome:
                yield f"{first[index]} became {outcome}"
    finished = "no_result" if history.plan.kind in ("loop", "poll") else "ok"
    for index, job in enumerate(history.batch):
        status, result = first.get(index, ("no outcome", None))
        is_dead = status == "dead" and history.dead_letters[job.name]
        is_done = status == finished and any(run.is_done and result in (None, run.result) for run in job.runs)
        if not (is_dead or is_done):
            yield f"{job.name}: {status} {result}"


def batch_not_called_off(history):
    """After a batch's cancellation, only the jobs that workers held begin, and none that was done is called dropped."""
    at_s = history.batch_cancelled_s
    for job, status in history.cancelled_batch:
        for run in job.runs:
            if any(each.may_affect(job.tried_s, run.ended_s) for each in history.faults):
                continue
            if run.is_done and status == "dropped":
                yield f"{job.name} was done at {run.ended_s:.0f}"
            elif run.began_s > at_s + PASSED_S and not _may_have_been_held(history, job, run):
                yield f"{job.name} begins at {run.began_s:.0f}"


def pause_lapsed(history):
    """A pause holds while a shard is down, and reaches that shard when it is back."""
    for pause in history.pauses:
        if sum(each.may_affect(pause.began_s, pause.ended_s) for each in history.faults) > 1:
            continue
        for job in (each for each in history.jobs.values() if each.runs):
            from_s = pause.back_s + _NOTICE_S if pause.machine in history.brokers[job.partition] else pause.began_s
            if from_s < job.tried_s and job.runs[0].began_s < pause.ended_s:  # a worker may have had an earlier job
                yield f"{job.name} begins at {job.runs[0].began_s:.0f}"


def _may_have_been_held(history, job, run):
    """A loop keeps what it has prefetched, and a FIFO handler its retries and the later jobs of its keys."""
    return history.plan.kind == "loop" or (history.plan.kind == "fifo" and (job.key or run is not job.runs[0]))


RULES = (passed_over, cut_short, not_called_off, wrong_outcome, batch_not_called_off, pause_lapsed)
