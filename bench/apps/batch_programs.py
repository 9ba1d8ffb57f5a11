"""The programs of `bench.apps.batches`: ``python -m bench.apps.batch_programs ROLE PLACE [JOBS]``.

A submitter prints the seconds from its first job to its last result.
"""

import asyncio
import sys
import time
from typing import Any

from dep2p.client import Client


def empty(number: int) -> int:
    """The job."""
    return number


async def _work(directory: str) -> None:
    async def handle(number: int) -> int:
        return empty(number)

    async with Client.open(data_dir=directory) as client:
        jobs = await client.queues.of().create("batch")
        async with jobs.consumer("workers", handle):
            await client.serve()


async def _submit(directory: str, count: int) -> float:
    async with Client.open(data_dir=directory, startup_wait_s=60) as client:
        jobs = (await client.queues.find("batch")).queue("batch")
        await jobs.map([0])
        began_s = time.perf_counter()
        if await jobs.map(range(count), result_type=int) != list(range(count)):
            raise SystemExit("wrong results")
        return time.perf_counter() - began_s


def _on_celery(role: str, url: str, count: int) -> float:
    import importlib

    celery: Any = importlib.import_module("celery")  # it has no types
    app = celery.Celery(broker=url, backend=url)
    task = app.task(empty, name="empty")
    if role == "celery-worker":
        app.worker_main(["--quiet", "worker", "--pool=solo", "--prefetch-multiplier=64", "--loglevel=error"])
    task.delay(0).get()
    began_s = time.perf_counter()
    if celery.group(task.s(each) for each in range(count))().get() != list(range(count)):
        raise SystemExit("wrong results")
    return time.perf_counter() - began_s


def main(role: str, place: str, count: str = "0") -> None:
    """Run one program."""
    if role == "worker":
        asyncio.run(_work(place))
    elif role == "submitter":
        print(asyncio.run(_submit(place, int(count))))
    else:
        print(_on_celery(role, place, int(count)))


if __name__ == "__main__":
    main(*sys.argv[1:])
