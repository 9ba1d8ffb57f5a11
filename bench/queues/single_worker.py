"""The process of queue/single: a node with one worker that takes one job at a time.

It uses only public names, so that `bench.versus` can run it on an earlier release.
"""

import os
import tempfile
import time
from pathlib import Path
from typing import Final

import trio

from bench.apps.worker import serve_commands
from dep2p import Node, Realm

_BODY_BYTES: Final = 1_024
_JOBS: Final = 250
"""The jobs that are published at once, outside the measured time."""


class SingleWorker:
    """The commands, each on a node of its own."""

    async def hello(self) -> None:
        """Say that the process has started."""

    async def work(self, seconds: float) -> dict[str, float]:
        """Take and finish waiting jobs with the defaults of ``consume``, for at least some seconds."""
        (root := Path(__file__).parents[2] / ".run").mkdir(exist_ok=True)  # in memory, every fsync would be free
        with tempfile.TemporaryDirectory(prefix="dep2p-bench-single-", dir=root) as folder:
            async with Node.open(Realm.generate("bench"), data_dir=folder) as node:
                jobs, count, elapsed_s, used_s = await node.queues.create("jobs"), 0, 0.0, 0.0
                async with jobs.consume("workers") as messages:
                    while elapsed_s < seconds:
                        await jobs.publish_many([os.urandom(_BODY_BYTES)] * _JOBS)
                        began_s, cpu_s = time.perf_counter(), time.process_time()
                        for _ in range(_JOBS):
                            await (await anext(messages)).finish()
                        elapsed_s += time.perf_counter() - began_s
                        used_s += time.process_time() - cpu_s
                        count += _JOBS
        return {"count": count, "elapsed_s": elapsed_s, "cpu_us": used_s / count * 1e6}


if __name__ == "__main__":
    trio.run(serve_commands, SingleWorker())
