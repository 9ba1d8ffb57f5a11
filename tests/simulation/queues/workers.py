"""A worker's program in each of the ways that the manual shows, restarted after a crash or a deploy."""

import os
import signal
from collections import Counter
from random import Random
from types import SimpleNamespace

import trio

from dep2p.cli.commands.queue.worker import CommandWorker, WorkerPlan
from dep2p.client import Backoff, RetryMessage
from dep2p.errors import NotInFlightError
from tests.simulation.queues.history import Job, Outcome, Run
from tests.simulation.queues.plan import INVISIBLE_S, RETRY_S
from tests.simulation.queues.programs import CHANNEL, QUEUE


class WorkerProgram:
    def __init__(self, worker, history):
        self.worker, self._history, self.plan = worker, history, history.plan
        self.stopping, self._life = trio.Event(), trio.CancelScope()
        self._threads = []

    async def run(self, supervisor):
        while True:
            with self._life:
                await supervisor.run(self.worker.machine, self._consume, self._life)
            self.stopping, self._life = trio.Event(), trio.CancelScope()
            for fault in self._history.faults:
                if fault.target is self.worker:
                    fault.ended_s = min(fault.ended_s, trio.current_time() + 1)
            await trio.sleep(1)

    def crash(self):
        self._life.cancel()
        for thread in self._threads:
            thread.shield = False

    async def work(self, message):
        """Run a job, and return the run."""
        history, name = self._history, message.body.decode()
        if name == "tick":
            name = f"tick-{message.headers['scheduled_s']}"
            history.jobs.setdefault(name, Job(name, accepted_s=trio.current_time()))
        job, run = history.jobs[name], Run(self.worker, message.attempts, trio.current_time())
        job.ids.add(message.id)
        run.result = f"{name} run {len(job.runs)}".encode() + Random(name).randbytes(job.result_bytes)
        job.runs.append(run)
        history.note(self.worker.name, "begins", name, job.key, message.id, "attempt", run.attempts)
        try:
            await self._spend(job.work_s * (1 if job.is_long else self.worker.slowness))
            if self.plan.has_threads and message.expired:
                run.outcome = Outcome.SKIPPED
            elif sum(each.outcome is Outcome.FAILED for each in job.runs) < job.failures:
                run.outcome = Outcome.FAILED
            else:
                run.outcome = Outcome.DONE
        finally:
            run.ended_s = trio.current_time()
            history.note(self.worker.name, run.outcome, name)
        return run

    async def _spend(self, seconds):
        """A real thread would let virtual time leap. What matters of it is that only its process's death ends it."""
        with trio.CancelScope(shield=self.plan.has_threads and not self._life.cancel_called) as thread:
            self._threads.append(thread)
            try:
                await trio.sleep(seconds)
            finally:
                self._threads.remove(thread)

    async def _consume(self, queues):
        ways = {"push": self._with_handlers, "fifo": self._with_handlers, "loop": self._in_loop, "poll": self._by_polls}
        await ways.get(self.plan.kind, self._with_commands)(queues)

    async def _with_handlers(self, queues):
        async def handle(message):
            if (run := await self.work(message)).outcome is Outcome.FAILED:
                raise RetryMessage("closed", delay_s=self.plan.named_retry_s)
            return run.result

        mode = "fifo" if self.plan.is_fifo else "normal"
        async with queues.consumer(QUEUE, CHANNEL, handle, mode=mode, concurrency=self.worker.slots):
            await self.stopping.wait()

    async def _with_commands(self, queues):
        options = {"max_in_flight": self.worker.slots, "exclusive": self.plan.is_fifo}
        async with queues.consume(QUEUE, CHANNEL, **options) as messages:
            await _Commands(self, messages, self._history.note).work()

    async def _in_loop(self, queues):
        async with queues.consume(QUEUE, CHANNEL, exclusive=self.plan.is_fifo) as messages:
            async for message in messages:
                run = await self.work(message)
                try:
                    await (message.finish() if run.is_done else message.requeue(self.plan.named_retry_s))
                except NotInFlightError:
                    run.outcome = Outcome.REFUSED
                if self.stopping.is_set():
                    return

    async def _by_polls(self, queues):
        consumer = queues.simple_consumer(QUEUE, CHANNEL)
        while not self.stopping.is_set():
            for message in await consumer.receive(1, wait_s=20, invisible_s=INVISIBLE_S):
                run = await self.work(message)
                await (consumer.ack(message) if run.is_done else consumer.change_invisible(message, RETRY_S))


class _Commands(CommandWorker):
    """The worker of `queue consume --exec`, with a function for its command and an event for its signal."""

    def __init__(self, program, messages, note):
        plan = WorkerPlan(
            command=(),
            jobs=program.worker.slots,
            retry=Backoff(1, 900, 10) if program.plan.is_patient else Backoff(RETRY_S, RETRY_S),
            reject_status=None,
            timeout_s=900,
            drain_timeout_s=25,
        )
        super().__init__(SimpleNamespace(json=False, say=note, warn=note), plan, messages, Counter())
        self._program = program

    async def _watch(self, _signals):
        async def signals():
            await self._program.stopping.wait()
            yield signal.SIGTERM
            await trio.sleep_forever()

        await super()._watch(signals())

    async def _run_command(self, message, output):
        run = await self._program.work(message)
        with output.captured() as stdout:
            if stdout is not None:
                os.write(stdout, run.result)
        return 0 if run.is_done else 1, ""
