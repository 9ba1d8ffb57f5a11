"""The extras that publish jobs of their own: urgent ones behind a backlog, a long one, and some that are cancelled."""

import contextlib
import math
from random import Random

import trio

from dep2p import Dep2pError
from dep2p.errors import QueueMessageNotFoundError
from tests.simulation.queues.history import Job
from tests.simulation.queues.plan import BUSY_S, FIRST_LIMIT_S, LARGE_RESULT_BYTES, RAISED_LIMIT_S
from tests.simulation.queues.programs import CHANNEL, QUEUE


class _Stopped(Exception):
    pass


class SpecialJobs:
    def __init__(self, history, supervisor):
        self._history, self._plan, self._operate = history, history.plan, supervisor.operate

    def start(self, nursery):
        if "priorities" in self._plan.extras:
            nursery.start_soon(self._rush, Random(f"rush {self._plan.seed}"))
        if "cancelled-batch" in self._plan.extras and not self._plan.old_machines:
            nursery.start_soon(self._cancel_batch, Random(f"cancelled batch {self._plan.seed}"))
        if self._plan.has_batch:
            nursery.start_soon(self._submit, Random(f"batch {self._plan.seed}"))
        if self._plan.has_long_job:
            nursery.start_soon(self._run_long, Random(f"long job {self._plan.seed}"))
        if self._plan.has_cancellations:
            nursery.start_soon(self._call_off, Random(f"call off {self._plan.seed}"))

    async def _publish(self, kind, **fields):
        job = Job(f"{kind}-{len(self._history.jobs)}", tried_s=trio.current_time(), **fields)
        self._history.jobs[job.name] = job

        async def publish(queues):
            options = {"key": job.key, "delay_s": job.delay_s, "priority": job.priority}
            job.ids.add((await queues.publish_once(QUEUE, job.name.encode(), job.name, **options)).id)
            job.accepted_s = min(job.accepted_s, trio.current_time())

        await self._operate(publish)
        return job

    async def _rush(self, rng):
        """These have no key, since a strict queue refuses one with a priority."""
        await trio.sleep(rng.uniform(0, BUSY_S / 3))
        for priority in [rng.choice([0, 1])] * 10 * self._history.workers[0].slots + [9, 255, 9, 255]:
            await self._publish("rush", work_s=12, priority=priority)

    async def _submit(self, rng):
        history = self._history
        await trio.sleep(rng.uniform(0, BUSY_S / 3))
        for number in range(12 if self._plan.is_thin else 6):
            failures = rng.choices([0, 1, math.inf], [6, 1, 1])[0]
            history.batch.append(Job(f"batch-{number}", tried_s=trio.current_time(), failures=failures))
            history.batch[-1].result_bytes = LARGE_RESULT_BYTES * self._plan.is_thin
            history.jobs[history.batch[-1].name] = history.batch[-1]
        bodies = [each.name.encode() for each in history.batch]

        async def read(queues, most):
            """It leaves with an error, so that the batch stays."""
            history.batch_reads.append(outcomes := [])
            with contextlib.suppress(_Stopped):
                async with queues.queue(QUEUE).submit_many(bodies, name="scan", channel=CHANNEL) as batch:
                    for taken in (each for low, high in batch._taken for each in history.batch[low : high + 1]):
                        taken.accepted_s = min(taken.accepted_s, trio.current_time())
                    async for job in batch:
                        error, ended = job.exception(), history.batch[job.index]
                        outcomes.append((job.index, error.status, None) if error else (job.index, "ok", job.result()))
                        ended.accepted_s = min([ended.accepted_s, *(run.began_s for run in ended.runs)])
                        if len(outcomes) == most:
                            break
                    raise _Stopped

        for most in (3, None, None):
            await self._operate(lambda queues, most=most: read(queues, most))
        history.batch_ended_s = trio.current_time()

    async def _cancel_batch(self, rng):
        history = self._history
        await trio.sleep(rng.uniform(0, BUSY_S / 2))
        jobs = [
            Job(
                f"off-{number}",
                work_s=6,
                failures=rng.choice([0, 0, 1]),
                tried_s=trio.current_time(),
                may_be_cancelled=True,
            )
            for number in range(20)
        ]
        history.jobs.update({each.name: each for each in jobs})

        async def submit(queues):
            bodies = [each.name.encode() for each in jobs]
            with contextlib.suppress(_Stopped):  # the batch must stay: this call is repeated after an error
                async with queues.queue(QUEUE).submit_many(bodies, name="off", channel=CHANNEL) as batch:
                    await trio.sleep(rng.choice([0, 2, 8]))
                    await batch.cancel()
                    history.batch_cancelled_s = min(history.batch_cancelled_s, trio.current_time())
                    history.note("cancelled the batch")
                    history.cancelled_batch = [
                        (jobs[job.index], getattr(job.exception(), "status", "ok")) async for job in batch
                    ]
                    raise _Stopped

        await self._operate(submit)

    async def _run_long(self, rng):
        await self._publish("long", work_s=FIRST_LIMIT_S + 30, is_long=True)
        await trio.sleep(rng.uniform(0, BUSY_S / 3))
        await self._operate(lambda queues: queues.set_limits(QUEUE, msg_timeout_max_s=RAISED_LIMIT_S))
        self._history.raised_s = trio.current_time()
        self._history.note("the time limit is raised")

    async def _call_off(self, rng):
        while trio.current_time() < self._history.began_s + BUSY_S / 2:
            jobs = [await self._publish("doomed", key="doomed", work_s=4) for _ in range(3)]
            jobs.append(await self._publish("doomed", delay_s=rng.choice([0, 5])))
            for job in rng.sample(jobs, 3):
                await self._operate(lambda queues, job=job: self._cancel(queues, job))
                await trio.sleep(rng.choice([0, 0, 2]))
            await trio.sleep(rng.expovariate(1 / 40))

    async def _cancel(self, queues, job):

        try:
            done = await queues.cancel_and_report(QUEUE, list(job.ids), channel=None, ready=True)
        except QueueMessageNotFoundError:
            return
        except Dep2pError:
            job.may_be_cancelled = True
            raise
        if not done.held and job.cancelled_s == math.inf:
            job.may_be_cancelled, job.cancelled_s = True, trio.current_time()
            self._history.note("cancelled", job.name)
