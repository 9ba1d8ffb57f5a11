"""What the driver spends as the work grows, on a standalone cluster: ``python -m bench.spark.scaling [GIGABYTES]``.

A tenth of the rows go through the sink, then all of them (3 GB by default), and then all of them while an executor is
killed; each row must arrive once. For comparison, a job without dep2p sleeps for as long as all rows took.
Last, a report has one topic, and then 10,000 in a group. The driver is this process,
its JVM with Spark's default heap, and their Python workers.
"""

import base64
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import zstandard
from pyspark.sql import SparkSession

from bench.harness.environment import family
from bench.harness.processes import WorkerError
from bench.spark.cluster import standalone_cluster
from dep2p.spark import register
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.job import ReportOptions, run
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session
from dep2p.sync import Client

_ROW_BYTES: Final = 10_000
_MESSAGES: Final = 30_000
_START_US: Final = 1_780_000_000_000_000


def _children(word: bytes) -> list[int]:
    found = []
    for pid in family():
        with suppress(OSError):  # it has ended
            found += [pid] * (word in Path(f"/proc/{pid}/cmdline").read_bytes())
    return found


def _driver() -> dict[int, float]:
    return family(_children(b"SparkSubmit")[0]) | {os.getpid(): time.process_time()}


@contextmanager
def _measured(label: str) -> Generator[None]:
    began_s, before = time.monotonic(), _driver()
    yield
    driver = _driver()
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in driver)
    peak_mb = sum(map(int, re.findall(r"VmHWM:\s+(\d+)", statuses))) * 1024 / 1e6
    cpu_s = sum(used_s - before.get(pid, 0) for pid, used_s in driver.items())  # idle workers may have ended
    seconds = time.monotonic() - began_s
    print(f"{label}: {seconds:.0f} s; the driver took {cpu_s:.1f} CPU s, peak so far {peak_mb:.0f} MB", flush=True)


def _kill_executor(data_dir: Path, after_rows: int) -> None:
    """Kill one while its task stages rows. By the time the queue has any, all tasks have ended."""
    deadline_s = time.monotonic() + 600
    while sum(file.stat().st_size for file in data_dir.glob("staged/*.sqlite")) < after_rows * _ROW_BYTES:
        if time.monotonic() > deadline_s:
            raise WorkerError("the write makes no progress")
        time.sleep(0.2)
    for pid in family(_children(b"CoarseGrainedExecutorBackend")[0]):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _write(spark: SparkSession, data_dir: Path, count: int, *, kills: bool = False) -> None:
    place = {"dataDir": str(data_dir), "queue": f"rows-{count}-{kills}"}
    value = f"concat(lpad(id, 10, '0'), repeat('0123456789', {_ROW_BYTES // 10 - 1})) AS value"
    rows = spark.range(count, numPartitions=8).selectExpr("string(id % 1000) AS key", value)
    with Client(data_dir=data_dir) as client, ThreadPoolExecutor(1) as thread:
        client.queues.create(place["queue"])
        with _measured(f"{count:,} rows" + ", an executor killed" * kills):
            killing = thread.submit(_kill_executor, data_dir, count // 8) if kills else None
            rows.write.format("dep2p").mode("append").save(**place)
            if killing is not None:
                killing.result()
        found = [client.queues.info(place["queue"]).messages]
        if kills:
            stored = spark.read.format("dep2p").load(minPartitions=2, **place)
            found += stored.selectExpr("count(DISTINCT substring(value, 1, 10))").collect()[0]
        if set(found) != {count}:
            raise WorkerError(f"of {count} rows, the queue has {found} in all and distinct")


def _sleep(spark: SparkSession, seconds: float) -> None:
    """Spark's scheduler and heartbeats cost the driver CPU time for as long as any job runs."""
    sleeping = f"reflect('java.lang.Thread', 'sleep', {round(seconds * 1_000)}L)"
    with _measured("a job that only sleeps"):
        spark.range(1, numPartitions=1).selectExpr(sleeping).collect()


def _report(spark: SparkSession, root: Path, topics: int) -> None:
    folder = Path(tempfile.mkdtemp(dir=root))
    for node, own in (("site", {"kind": "publish"}), ("hub", {"kind": "deliver", "peer": "site"})):
        events = [{"kind": "join", "topic": "sensors.>"}]
        events += [
            own | {"msg": base64.b64encode(n.to_bytes(16)).decode(), "topic": f"sensors.d{n % topics}"}
            for n in range(_MESSAGES)
        ]
        lines = (
            json.dumps({"v": 1, "node": node, "seq": n, "t": _START_US + n * 2000, **e}) for n, e in enumerate(events)
        )
        packed = zstandard.compress("\n".join([*lines, ""]).encode())
        (folder / f"{node}-{_START_US}000-000000.ndjson.zst").write_bytes(packed)
    with _measured(f"{topics:,} topics"):
        run(SparkEngine(spark), [str(folder)], root / "report", ReportOptions(AnalysisOptions(groups=["sensors.>"])))


def main(gigabytes: str = "3") -> None:
    """Print a line for each run; the first of each kind warms up. Raises WorkerError."""
    count = round(float(gigabytes) * 1e9 / _ROW_BYTES)
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-", ignore_cleanup_errors=True) as name:
        root, flags = Path(name), ["--listen=/ip4/127.0.0.1/tcp/0", "--set=node.port_mapping=off"]
        command = [sys.executable, "-m", "dep2p.daemon", "--data-dir", str(root / "node"), *flags]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as daemon:
            try:
                with standalone_cluster(root) as master:
                    # Spark's own default for the rows of an Arrow batch
                    conf = {"spark.sql.execution.arrow.maxRecordsPerBatch": "10000"}
                    spark = open_session(SparkOptions(master, memory="1g", shuffle_partitions=2, conf=conf))
                    register(spark)
                    for rows in (count // 100, count // 10):
                        _write(spark, root / "node", rows)
                    began_s = time.monotonic()
                    _write(spark, root / "node", count)
                    _sleep(spark, time.monotonic() - began_s)
                    _write(spark, root / "node", count, kills=True)
                    for topics in (1, 1, 10_000):
                        _report(spark, root, topics)
                    close_session(spark)
            finally:
                daemon.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
