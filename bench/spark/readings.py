"""spark-readings: captured readings go through a windowed average in Structured Streaming, and back into a queue.

The first run loses its Spark job to SIGKILL while the sink publishes, and then its daemon. Each window must arrive
once, with the right count and average. The timed runs follow in the same session, without kills. The peer is the same
query from JSON files to JSON files, in as many batches. DEP2P_BENCH_CLUSTER=1 uses a standalone cluster.
"""

import json
import os
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path
from subprocess import PIPE
from typing import Final

import trio

from bench.harness.compare import FULL, QUICK, Run
from bench.harness.environment import family, family_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.history.daemons import DaemonDriver
from dep2p import Realm

WINDOW_S: Final = 60
FILES_PER_BATCH: Final = 2
_BATCHES: Final = 4
_SENSORS: Final = 100
_FIRST_S: Final = 1_800_000_000
_STEP_TIMEOUT_S: Final = 900.0

_Window = tuple[str, int, int, float]
"""Topic, start, count and average."""


async def spark_readings(run: Run) -> list[Result]:
    """Raises WorkerError if a reading does not count exactly once."""
    if find_spec("pyspark") is None:
        raise WorkerError("needs pyspark: make spark")
    from bench.spark.cluster import standalone_cluster

    count = {FULL: 1_000_000, QUICK: 100_000}.get(run.effort, 40_000)
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-bench-", ignore_cleanup_errors=True) as root,  # executors end late
        standalone_cluster(Path(root)) if os.environ.get("DEP2P_BENCH_CLUSTER") else nullcontext("local[2]") as master,
    ):
        async with trio.open_nursery() as nursery:
            pipeline = _ReadingsPipeline(DaemonDriver(Path(root), nursery, 1), master, count)
            result = await pipeline.measure(3 if run.effort is FULL else 1)
    return [result]


class _ReadingsPipeline:
    def __init__(self, driver: DaemonDriver, master: str, count: int) -> None:
        self._driver = driver
        self._master = master
        self._count = count
        self._expected: list[_Window] = []

    async def measure(self, rounds: int) -> Result:
        await self._start_daemon()
        try:
            await self._fill()
            async with self._job() as job:
                await self._begin(job, "dep2p", "killed")
                await self._until_more(job, 0)
            at_kill = await self._published()
            committed = len(list((self._driver.root / "killed/commits").glob("[0-9]*")))
            async with self._job() as job:
                await self._begin(job, "dep2p", "killed")
                await self._until_more(job, max(at_kill, len(self._expected) // _BATCHES))
                await self._driver.stop_node(0, kill=True)
                await self._start_daemon()
                await _finished(job)
                await self._check("dep2p", "killed")
                await self._timed(job, "json", "warm-up")
                samples = [
                    await self._timed(job, side, f"{side}{n}") for n in range(rounds) for side in ("dep2p", "json")
                ]
        finally:
            with trio.CancelScope(shield=True):
                await self._driver.stop_node(0, kill=True)
        counts = {"readings": self._count, "windows": len(self._expected)}
        counts |= {"windows_at_job_kill": at_kill, "batches_at_job_kill": committed}
        return Result("spark-readings", "rows/s", "Spark on JSON files", samples[::2], samples[1::2], counts, 0.5)

    async def _start_daemon(self) -> None:
        if problem := await self._driver.start_node(0):
            raise WorkerError(f"the daemon did not start: {problem}")

    async def _fill(self) -> None:
        """Publish a reading a second for each sensor. One more, a day later, moves the watermark past all of them."""
        values: dict[tuple[str, int], list[float]] = defaultdict(list)
        lines: list[str] = []
        async with self._driver.client(0) as client:
            await client.join_realm(Realm.generate("team"))
            queues = client.queues.of("team")
            await queues.create("readings", {"capture": "sensors.>"})
            for number in range(self._count + 1):
                topic, at, celsius = (
                    f"sensors.{number % _SENSORS}.temp",
                    _FIRST_S + number // _SENSORS,
                    number % 163 / 4,
                )
                if number < self._count:
                    values[topic, at - at % WINDOW_S].append(celsius)
                fields = f'"at":{at + 86_400 * (number == self._count)},"celsius":{celsius}'
                await client.publish_buffered(topic, f"{{{fields}}}".encode())
                lines.append(f'{{"topic":"{topic}",{fields}}}\n')
            await client.flush()

            async def is_captured() -> bool:
                return (await queues.info("readings")).kept == len(lines)

            await _until(is_captured)
        self._expected = sorted((*window, len(each), sum(each) / len(each)) for window, each in values.items())
        _write_files(self._driver.root / "json", lines)

    @asynccontextmanager
    async def _job(self) -> AsyncGenerator[trio.Process]:
        """Run the job; at the end of the block, kill it with its JVM and Python workers."""
        arguments = (str(self._driver.root), self._master, str(self._count // _BATCHES + 1))
        environ = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_")}
        job = await trio.lowlevel.open_process(
            [sys.executable, "-m", "bench.spark.readings_job", *arguments],
            stdin=PIPE,
            stdout=PIPE,
            env=environ | {"TMPDIR": str(self._driver.root)},
            cwd=Path(__file__).parents[2],
        )
        try:
            yield job
        finally:
            for pid in family(job.pid) if job.poll() is None else ():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            with trio.CancelScope(shield=True):
                await job.wait()

    async def _begin(self, job: trio.Process, side: str, name: str) -> None:
        assert job.stdin is not None
        async with self._driver.client(0) as client:
            await client.queues.of("team").create(name)
        await job.stdin.send_all(f"{side} {name}\n".encode())

    async def _published(self) -> int:
        async with self._driver.client(0) as client:
            return (await client.queues.of("team").info("killed")).messages

    async def _until_more(self, job: trio.Process, windows: int) -> None:
        async with self._driver.client(0) as client:

            async def has_more() -> bool:
                if job.poll() is not None:
                    raise WorkerError("the Spark job has failed")
                return (await client.queues.of("team").info("killed")).messages > windows

            await _until(has_more)

    async def _timed(self, job: trio.Process, side: str, name: str) -> Sample:
        cpu_s = family_cpu_s()
        await self._begin(job, side, name)
        started_s = time.perf_counter()
        await _finished(job)
        seconds, cpu_s = time.perf_counter() - started_s, family_cpu_s() - cpu_s
        await self._check(side, name)
        return Sample(self._count / seconds, cpu_us=1e6 * cpu_s / self._count)

    async def _check(self, side: str, name: str) -> None:
        if side == "dep2p":
            async with self._driver.client(0) as client, client.queues.of("team").export(name) as messages:
                rows = [(each.key, json.loads(each.body)) async for each in messages]
        else:
            files = (self._driver.root / name / "out").glob("*.json")
            lines = [json.loads(line) for each in files for line in each.read_text().splitlines()]
            rows = [(each["key"], json.loads(each["value"])) for each in lines]
        found = sorted((topic, each["at"], each["count"], each["celsius"]) for topic, each in rows)
        if found != self._expected:
            wrong = sorted(set(found) ^ set(self._expected))[:3]
            raise WorkerError(f"the run {name} gave {len(found)} windows for {len(self._expected)}; wrong: {wrong}")


def _write_files(folder: Path, lines: list[str]) -> None:
    folder.mkdir()
    size = -(-len(lines) // (_BATCHES * FILES_PER_BATCH))
    for number, start in enumerate(range(0, len(lines), size)):
        path = folder / f"{number}.json"
        path.write_text("".join(lines[start : start + size]))
        os.utime(path, (time.time() - 60 + number,) * 2)  # Spark takes files in the order of these times


async def _until(holds: Callable[[], Awaitable[bool]]) -> None:
    with trio.fail_after(_STEP_TIMEOUT_S):
        while True:
            if await holds():
                return
            await trio.sleep(0.02)


async def _finished(job: trio.Process) -> None:
    assert job.stdout is not None
    answer = b""
    with trio.fail_after(_STEP_TIMEOUT_S):
        while not answer.endswith(b"done\n"):
            if not (piece := await job.stdout.receive_some()):
                raise WorkerError("the Spark job has failed")
            answer += piece
