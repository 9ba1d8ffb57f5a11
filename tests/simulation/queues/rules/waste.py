"""Work and attempts are spent only on a job's own failures, and on faults that hit its worker or its broker."""

import itertools

from tests.simulation.queues.history import Outcome

_WASTED = (Outcome.CANCELLED, Outcome.SKIPPED, Outcome.REFUSED)


def cancelled(history):
    """No healthy run is cancelled, told that it has expired, or refused."""
    for job in history.jobs.values():
        for run in job.runs:
            is_wasted = run.outcome in _WASTED and run.ended_s < history.ended_s
            if is_wasted and not history.faults_that_hit(job, run.worker, run.began_s, run.ended_s):
                yield f"{job.name} is {run.outcome} at {run.ended_s:.0f}, after {run.ended_s - run.began_s:.0f} s"


def repeated(history):
    """No job that is done runs again without a fault, however long its result takes."""
    for job, before, run in _undisturbed_runs(history):
        if before and before.is_done:
            yield f"{job.name} at {run.began_s:.0f}"


def miscounted(history):
    """A job's ``attempts`` count its runs."""
    for job, before, run in _undisturbed_runs(history):
        if run.attempts != (before.attempts if before else 0) + 1:
            yield f"{job.name} has attempt {run.attempts} in run {job.runs.index(run) + 1}"


def early_retry(history):
    """A retry waits for its delay."""
    for job, before, run in _undisturbed_runs(history):
        has_failed = before and before.outcome is Outcome.FAILED
        if has_failed and run.began_s < before.ended_s + history.plan.retry_s(before.attempts) - 0.1:
            yield f"{job.name} after {run.began_s - before.ended_s:.0f} s"


def charged_for_stop(history):
    """A clean stop of a worker costs no attempt of a job that it has not begun."""
    for job in history.jobs.values():
        if job.runs and (run := job.runs[0]).attempts > 1:
            faults = history.faults_that_hit(job, None, job.tried_s, run.began_s)
            if faults and all(each.kind == "deploy" for each in faults) and not history.plan.old_machines:
                yield f"{job.name} has attempt {run.attempts} in its first run"


RULES = (cancelled, repeated, miscounted, early_retry, charged_for_stop)


def _undisturbed_runs(history):
    """Yield each job with a run and the one before it, or None, if no fault has come between them."""
    for job in history.jobs.values():
        for before, run in itertools.pairwise([None, *job.runs]):
            if history.faults_that_hit(job, None, before.began_s if before else job.tried_s, run.began_s):
                continue
            # Any fault can make a FIFO partition change hands, and its worker alone has counted the retries.
            may_change_hands = before and any(each.may_affect(before.began_s, run.began_s) for each in history.faults)
            if not (history.plan.is_fifo and may_change_hands):
                yield job, before, run
