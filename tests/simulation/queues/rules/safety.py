"""What must hold under every fault."""

import itertools
import math

from tests.simulation.queues.history import Outcome
from tests.simulation.queues.plan import TICK_S


def daemon_error(history):
    """No daemon logs a traceback."""
    yield from history.daemon_errors


def twice(history):
    """No job is stored twice."""
    yield from (f"{job.name} as {sorted(job.ids)}" for job in history.jobs.values() if len(job.ids) > 1)


def unwanted(history):
    """No job runs before its time, after a rollback, or against the channel's filter."""
    for job in history.jobs.values():
        if job.runs and (not job.is_wanted or job.runs[0].began_s < job.tried_s + job.delay_s - 0.01):
            yield f"{job.name} at {job.runs[0].began_s:.0f}"


def dead(history):
    """Only a job that always fails becomes a dead letter, and only once."""
    for job in history.jobs.values():
        if history.dead_letters[job.name] > (job.failures == math.inf):
            yield f"{job.name} after {len(job.runs)} runs"


def never_ended(history):
    """An accepted job is done, or becomes a dead letter."""
    yield from (job.name for job in _left(history) if not _was_skipped(job))


def undone(history):
    """A job whose handler has read `expired` as true runs again."""
    yield from (job.name for job in _left(history) if _was_skipped(job))


def hidden_repeat(history):
    """Each repeat of a job shows ``attempts`` above 1, unless a deploy's drain has cancelled the run before it."""
    for job in history.jobs.values():
        for before, run in itertools.pairwise(job.runs):
            if run.attempts <= 1 and not _was_drained(history, before):
                yield f"{job.name} at {run.began_s:.0f}"


def missed_tick(history):
    """A schedule skips no run."""
    ticks = sorted(float(name.removeprefix("tick-")) for name in history.jobs if name.startswith("tick-"))
    if not _left(history):  # otherwise a tick may be among the jobs that never came
        yield from (f"{one} to {other}" for one, other in itertools.pairwise(ticks) if other - one != TICK_S)


def disorder(history):
    """A FIFO channel begins the jobs of a key in their order."""
    for key, (_, before), (run, after) in _successive_runs(history):
        if after < before:
            yield f"{key} at {run.began_s:.0f}"


def overlap(history):
    """A FIFO channel runs one job of a key at a time. Nothing can stop the handler of a frozen machine."""
    by_key = history.jobs_by_key()
    for key, (one, before), (other, _) in _successive_runs(history):
        faults = history.faults_that_hit(by_key[key][before], one.worker, one.began_s, one.ended_s)
        if other.began_s < one.ended_s and not any(each.kind == "freeze" for each in faults):
            yield f"{key} at {other.began_s:.0f}"


def stale_effect(history):
    """A handler that obeys `expired` has no side effect after that of a later job of its key, even if it was frozen."""
    for key, jobs in history.jobs_by_key().items() if history.plan.has_threads else ():
        effects = sorted((run.ended_s, place) for place, job in enumerate(jobs) for run in job.runs if run.is_done)
        for (_, before), (at_s, after) in itertools.pairwise(effects):
            if after < before:
                yield f"{jobs[after].name} of {key} at {at_s:.0f}"


RULES = (
    daemon_error,
    twice,
    unwanted,
    dead,
    never_ended,
    undone,
    hidden_repeat,
    missed_tick,
    disorder,
    overlap,
    stale_effect,
)


def _left(history):
    return [each for each in history.unfinished_jobs() if each.accepted_s < math.inf]


def _was_drained(history, run):
    deploys = (each for each in history.faults if each.kind == "deploy" and each.target is run.worker)
    return run.outcome is Outcome.CANCELLED and any(each.began_s <= run.ended_s <= each.ended_s for each in deploys)


def _was_skipped(job):
    return any(each.outcome is Outcome.SKIPPED for each in job.runs)


def _successive_runs(history):
    """Yield each key with two runs that began one after the other, each with its job's place in the key."""
    for key, jobs in history.jobs_by_key().items():
        runs = [(run, place) for place, job in enumerate(jobs) for run in job.runs if _may_have_effects(history, run)]
        runs.sort(key=lambda each: (each[0].began_s, each[1]))
        yield from ((key, *pair) for pair in itertools.pairwise(runs))


def _may_have_effects(history, run):
    if history.plan.has_threads:  # these have their effect at the end
        return run.outcome in (Outcome.DONE, Outcome.FAILED)
    return run.ended_s > run.began_s
