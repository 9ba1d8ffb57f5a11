"""Three producers whose publishes are stored once: a strict producer, `publish_once`, and a transactional outbox."""

import contextlib
import math
import sqlite3
from random import Random

import trio

from dep2p import Dep2pError
from dep2p.client import create_outbox, publish_in
from tests.simulation.effects import refuse_wrong_argument
from tests.simulation.queues.history import Job
from tests.simulation.queues.plan import BUSY_S
from tests.simulation.queues.programs import QUEUE

_MACHINE = 3
_KEYS = 12
_WORK_S = (0.01, 2, 10, 40, 120)


class Producers:
    def __init__(self, history, database):
        self._history, self._plan, self._database = history, history.plan, database
        self._rng = Random(f"jobs {self._plan.seed}")

    def start(self, nursery, supervisor):
        with contextlib.closing(sqlite3.connect(self._database)) as database:
            create_outbox(database)
            database.commit()
        for program in (self._publish_strictly, self._publish_once, self._relay):
            nursery.start_soon(supervisor.run, _MACHINE, program)
        nursery.start_soon(self._publish_in_transactions)

    @property
    def _is_busy(self):
        return trio.current_time() < self._history.began_s + BUSY_S

    def _new_job(self, producer, delay_s=0):
        rng, jobs = self._rng, self._history.jobs
        job = Job(f"{producer}-{len(jobs)}", tried_s=trio.current_time(), delay_s=delay_s)
        if not delay_s:  # a delay would hold up its key
            job.key = f"{producer}{0 if rng.randrange(100) < self._plan.skew else rng.randrange(_KEYS)}"
        job.work_s = rng.choice(_WORK_S) * min(1, self._history.workers[0].slots * 0.4)
        job.failures = rng.choices([0, 1, math.inf], [20, 2, 1])[0]
        if job.failures:
            job.work_s = min(job.work_s, 3)
        jobs[job.name] = job
        return job

    async def _publish_strictly(self, queues):
        async def confirm(job, pending):
            with contextlib.suppress(Dep2pError):
                await pending.wait()
                job.accepted_s = trio.current_time()

        async with (
            queues.producer(QUEUE, order="strict", close_timeout_s=900) as producer,
            trio.open_nursery() as nursery,
        ):
            while self._is_busy:
                for job in [self._new_job("strict") for _ in range(self._rng.choice([1, 1, 8]))]:
                    nursery.start_soon(confirm, job, await producer.send(job.name.encode(), key=job.key))
                await trio.sleep(self._rng.expovariate(1 / 45))

    async def _publish_once(self, queues):
        while self._is_busy:
            job = self._new_job("once", self._rng.choice([0, 0, 5, 45]))
            job.is_wanted = "filter" not in self._plan.extras or self._rng.random() < 0.5
            options = {"key": job.key, "delay_s": job.delay_s, "tags": ["a" if job.is_wanted else "other"]}
            while job.accepted_s == math.inf:
                try:
                    await queues.publish_once(QUEUE, job.name.encode(), job.name, **options)
                    job.accepted_s = trio.current_time()
                except Dep2pError as error:
                    refuse_wrong_argument(error)
                    await trio.sleep(1)
            await trio.sleep(self._rng.expovariate(1 / 20))

    async def _publish_in_transactions(self):
        while self._is_busy:
            job = self._new_job("outbox")
            job.is_wanted = False
            # A connection that closes without a commit is what a producer's death leaves behind.
            connection = contextlib.closing(sqlite3.connect(self._database, timeout=0))
            with connection as database, contextlib.suppress(sqlite3.Error):
                database.execute("begin immediate")
                publish_in(database, QUEUE, job.name.encode(), key=job.key)
                if self._rng.random() < 0.8:
                    database.commit()
                    job.accepted_s, job.is_wanted = trio.current_time(), True
            await trio.sleep(self._rng.expovariate(1 / 30))

    async def _relay(self, queues):
        async with queues.relay(self._database, poll_s=3):
            await trio.sleep_forever()
