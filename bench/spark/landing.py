"""``dep2p queue land`` on a standalone cluster: ``python -m bench.spark.landing [ROWS]``.

Three sites publish by MQTT, and one of them is offline for a day. The job loses an executor, and then its driver with
the driver's folder. Each reading must be in the table once and in its hour, and Spark's results must reach the device
that returns. Then the job lands a tenth of ROWS and all of them, and the same job reads them from JSON files.

Needs mosquitto-clients and faketime.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import duckdb
from deltalake import DeltaTable
from pyspark.sql import DataFrame, SparkSession

from bench.harness.environment import family, family_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.servers import free_port
from bench.spark.cluster import standalone_cluster
from dep2p import Realm
from dep2p.errors import Dep2pError, TopicNotFoundError
from dep2p.spark import register
from dep2p.spark.landing import job
from dep2p.spark.landing.rows import table_rows
from dep2p.spark.landing.table import ReadingsTable
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session
from dep2p.sync import Client

_DEP2P: Final = (sys.executable, "-m", "dep2p")
_SCHEMA: Final = "number long, celsius double"
_DAY_S: Final = 86_400
_BURST: Final = 200
_STEP_TIMEOUT_S: Final = 900


class _Site:
    """A daemon with an MQTT listener, whose clock can run in the past."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.folder, self._stack = folder, stack
        self._port, self._mqtt_port = free_port(), free_port()
        self.ago_s = 0

    def start(self, ago_s: int = 0) -> None:
        environ, self.ago_s = dict(os.environ, DEP2P_DATA_DIR=str(self.folder)), ago_s
        if ago_s:
            library = subprocess.check_output(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True)
            environ |= {"LD_PRELOAD": library.strip(), "FAKETIME": f"-{ago_s}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        flags = ["--listen", f"/ip4/127.0.0.1/tcp/{self._port}", "--set=node.port_mapping=off"]
        flags.append(f"--set=mqtt.listen=127.0.0.1:{self._mqtt_port}")
        self._process = subprocess.Popen([*_DEP2P, "daemon", *flags], env=environ, stderr=subprocess.DEVNULL)
        self._stack.callback(self.stop)

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()

    def client(self) -> Client:
        """Wait until the daemon answers."""

        def is_up() -> bool:
            with suppress(Dep2pError), Client(data_dir=self.folder) as client:
                return bool(client.status())
            return False

        _until(is_up)
        return Client(data_dir=self.folder)

    def mqtt(self, program: str, *flags: str, lines: Iterable[str] = ()) -> list[str]:
        command = [program, "-h", "127.0.0.1", "-p", str(self._mqtt_port), "-q", "1", *flags]
        return subprocess.check_output(command, input="".join(lines), text=True).split()

    def publish(self, topic: str, numbers: range) -> None:
        lines = (json.dumps({"number": each, "celsius": each % 163 / 4}) + "\n" for each in numbers)
        self.mqtt("mosquitto_pub", "-i", "sensor", "-t", topic, "-l", lines=lines)

    def until_captured(self, queue: str, count: int) -> None:
        with self.client() as client:
            _until(lambda: client.queues.of("farm").info(queue).kept == count)


class _Farm:
    """The hub and its three sites."""

    def __init__(self, stack: ExitStack, root: Path) -> None:
        self.hub, self._away, *self._others = (_Site(stack, root / name) for name in ("hub", "away", "north", "south"))
        self._root, self._realm = root, Realm.generate("farm")
        self.way = {"dataDir": str(self.hub.folder), "realm": "farm"}
        self._accepted_s: list[tuple[float, float]] = []
        """For each reading, the span in which its site accepted it."""

    def _read_sensors(self, site: _Site) -> None:
        first, began_s = len(self._accepted_s), time.time()
        site.publish(f"sensors/{site.folder.name}", range(first, first + _BURST))
        self._accepted_s += [(began_s - site.ago_s, time.time() - site.ago_s)] * _BURST

    def _join(self, site: _Site) -> None:
        with self.hub.client() as hub, site.client() as client:
            client.join_realm(self._realm, hub.listen_addrs())
            _until(lambda: bool(client.queues.hosts("readings", realm="farm")))

    def _device(self, *flags: str) -> list[str]:
        return self._away.mqtt("mosquitto_sub", "-c", "-i", "fan", "-t", "commands/fan", *flags)

    def begin_outage(self) -> None:
        """Run yesterday, when one site lost its hub, and start the others today."""
        self.hub.start(_DAY_S)
        self._away.start(_DAY_S)
        with self.hub.client() as client:
            client.join_realm(self._realm)
            client.queues.of("farm").create("readings", {"capture": "sensors.>"})
            self._join(self._away)
            self._device("-E")
            _until(lambda: _knows_subscriber(client, "commands.fan"))
        self._read_sensors(self._away)
        self.hub.until_captured("readings", _BURST)
        self.hub.stop()
        self._read_sensors(self._away)
        self._away.stop()
        for site in (self.hub, *self._others):
            site.start()
        for site in self._others:
            self._join(site)

    def land_through_kills(self, master: str) -> None:
        """Run the command. Kill an executor as a batch begins, and the driver as the next one does."""
        (scratch := self._root / "driver").mkdir()
        command = [*_DEP2P, "queue", "land", "readings", str(self._root / "lake"), "--realm", "farm"]
        command += ["--schema", _SCHEMA, "--master", master, "--every", "1s"]
        environ = dict(os.environ, DEP2P_DATA_DIR=str(self.hub.folder), TMPDIR=str(scratch))
        driver = subprocess.Popen(command, env=environ)

        def until_logged(name: str) -> None:
            _until(lambda: driver.poll() is not None or any(scratch.glob(f"dep2p-land-*/{name}")))
            if driver.poll() is not None:
                raise WorkerError("the command has failed")

        try:
            until_logged("commits/0")
            self._read_sensors(self._others[0])
            until_logged("offsets/1")
            os.kill(_processes("CoarseGrainedExecutorBackend")[0], signal.SIGKILL)
            until_logged("commits/1")
            self._read_sensors(self._others[1])
            until_logged("offsets/2")
        finally:
            _kill(family(driver.pid) if driver.poll() is None else ())
            driver.wait()
        shutil.rmtree(scratch)

    def end_outage(self, spark: SparkSession) -> None:
        """Send results to the absent device, let its site return, and check both directions."""
        results = spark.range(_BURST, numPartitions=1).selectExpr("string(id) AS value").write.format("dep2p")
        results.mode("append").save(topic="commands/fan", mqttTopics=True, ttlMs=7_000 * _DAY_S, **self.way)
        self._away.start()
        self.hub.until_captured("readings", len(self._accepted_s))
        if self._device("-C", str(_BURST), "-W", "120") != list(map(str, range(_BURST))):
            raise WorkerError("the device did not get each result once")
        for site in (self._away, *self._others):
            site.stop()
        _land(spark, self.way | {"queue": "readings"}, self._root / "lake")
        files = duckdb.read_parquet(DeltaTable(self._root / "lake").file_uris(), hive_partitioning=True)
        rows = sorted(files.select("reading.number, epoch(publishedAt), epoch(date)").fetchall())
        if [number for number, _, _ in rows] != list(range(len(self._accepted_s))):
            raise WorkerError(f"the table has {len(rows)} rows for {len(self._accepted_s)} readings")
        for (number, at_s, date_s), (low_s, high_s) in zip(rows, self._accepted_s, strict=True):
            if not low_s - 1 <= at_s <= high_s + 1 or date_s != at_s // _DAY_S * _DAY_S:
                raise WorkerError(f"the reading {number} has the time {at_s}, and was accepted at {low_s}")
        print(f"{len(rows)} readings, each once and at its time; {_BURST} results at the returning device", flush=True)


def _land(spark: SparkSession, source: dict[str, str], place: Path) -> None:
    job.land(spark, source | {"startingOffsets": "earliest"}, ReadingsTable(str(place)), _SCHEMA, None, lambda _: None)


def _land_files(messages: DataFrame, place: Path) -> None:
    rows, table = table_rows(messages, _SCHEMA), ReadingsTable(str(place))
    table.prepare(rows.schema.json())

    def save(batch: DataFrame, batch_id: int) -> None:
        files = job.write_batch(batch, table)
        table.append(files, str(batch_id))
        table.tidy({each.date for each in files})

    writer = rows.writeStream.foreachBatch(save).trigger(availableNow=True)
    writer.start(checkpointLocation=f"{place}-checkpoint").awaitTermination()


def _compare(spark: SparkSession, farm: _Farm, root: Path, count: int) -> None:
    def measure(name: str, rows: int, land: Callable[[Path], None]) -> None:
        place, began_s, cpu_s = Path(tempfile.mkdtemp(dir=root)), time.perf_counter(), family_cpu_s()
        land(place)
        seconds, cpu_s = time.perf_counter() - began_s, family_cpu_s() - cpu_s
        if DeltaTable(place).count() != rows:
            raise WorkerError(f"the table from {name} does not have {rows} rows")
        print(
            f"{name}: {rows:,} rows, {rows / seconds:,.0f} a second, {cpu_s:.1f} CPU s, driver {_driver_mb()} MB",
            flush=True,
        )

    measure("capture", count // 10, lambda place: _land(spark, farm.way | {"queue": "tenth"}, place))
    source = farm.way | {"queue": "whole"}
    measure("capture", count, lambda place: _land(spark, source, place))
    messages = spark.read.format("dep2p").load(**source, includeOrigin=True, includeHeaders=True)
    messages.write.json(str(root / "json"))
    files = spark.readStream.json(str(root / "json"), messages.schema)
    for _ in range(5):  # the first rounds still warm the JVMs
        measure("JSON files", count, lambda place: _land_files(files, place))
        measure("capture", count, lambda place: _land(spark, source, place))


def _fill(hub: _Site, count: int) -> None:
    for queue, rows in (("tenth", count // 10), ("whole", count)):
        with hub.client() as client:
            client.queues.of("farm").create(queue, {"capture": f"{queue}.>"})
        for first in range(0, rows, 5_000):
            hub.publish(f"{queue}/{first}", range(first, min(rows, first + 5_000)))
        hub.until_captured(queue, rows)


def _processes(word: str) -> list[int]:
    """Return those of our descendants whose command line has a word."""
    found = []
    for pid in family(os.getpid()):
        with suppress(OSError):
            if word in Path(f"/proc/{pid}/cmdline").read_text():
                found.append(pid)
    return found


def _driver_mb() -> int:
    """Return the sum of the peaks of this process, its JVM, and the JVM's Python workers."""
    total_kb = 0
    for pid in {os.getpid(), *family(_processes("-Djava.io.tmpdir=")[0])}:
        with suppress(OSError, IndexError):
            total_kb += int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return total_kb // 1_000


def _kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _knows_subscriber(client: Client, topic: str) -> bool:
    try:
        return bool(client.topic_peers(topic).peers)
    except TopicNotFoundError:
        return False


def _until(holds: Callable[[], bool]) -> None:
    end_s = time.monotonic() + _STEP_TIMEOUT_S
    while not holds():
        if time.monotonic() > end_s:
            raise WorkerError(f"{holds.__qualname__} did not hold within {_STEP_TIMEOUT_S} s")
        time.sleep(0.2)


def main(count: int = 1_000_000) -> None:
    """Raises WorkerError. With a count of 0, only the outage runs."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-", ignore_cleanup_errors=True)))
        farm = _Farm(stack, root)
        farm.begin_outage()
        master = stack.enter_context(standalone_cluster(root))
        farm.land_through_kills(master)
        spark = open_session(SparkOptions(master, memory="1g", quick=False))
        stack.callback(close_session, spark)
        register(spark)
        farm.end_outage(spark)
        if count:
            _fill(farm.hub, count)
            _compare(spark, farm, root, count)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
