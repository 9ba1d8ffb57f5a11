"""apps/daemon/batch: 10,000 empty jobs with results, beside Celery on Redis with its result backend.

Each side has one worker process. Our broker waits for the disk; Redis does not.
"""

import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.compare import TINY, Run, alternate
from bench.harness.report import Result, Sample
from bench.messaging.daemon import ready_daemon
from dep2p import Realm
from dep2p.client import Client

_PROGRAM: Final = (sys.executable, "-m", "bench.apps.batch_programs")
_JOBS: Final = 10_000


async def batches(run: Run) -> list[Result]:
    """Measure both sides."""
    jobs = 100 if run.effort is TINY else _JOBS
    async with AsyncExitStack() as stack:
        realm = Realm.generate("bench")
        broker, other = [await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS)) for _ in range(2)]
        await _connect(other[1], broker[1])
        redis = servers.redis()
        redis.start()
        stack.callback(redis.stop)
        for role, place in (("worker", broker[1]), ("celery-worker", redis.url)):
            worker = await trio.lowlevel.open_process([*_PROGRAM, role, place], stdout=subprocess.DEVNULL)
            stack.push_async_callback(_end, worker)
        sides = (("submitter", other[1]), ("celery-submitter", redis.url))
        ours, theirs = await alternate(run, [partial(_measure, *side, jobs) for side in sides])
    return [Result("apps/daemon/batch", "1/s", "Celery", ours, theirs, target=2.0)]


async def _connect(directory: str, broker_directory: str) -> None:
    async with Client.open(data_dir=directory) as client, Client.open(data_dir=broker_directory) as broker:
        await client.connect((await broker.listen_addrs())[0])


async def _end(worker: trio.Process) -> None:
    worker.kill()
    with trio.CancelScope(shield=True):
        await worker.wait()


async def _measure(role: str, place: str, jobs: int) -> Sample:
    done = await trio.run_process([*_PROGRAM, role, place, str(jobs)], capture_stdout=True)
    return Sample(jobs / float(done.stdout))
