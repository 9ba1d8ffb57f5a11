"""The capture and the MQTT device of the log's benchmarks."""

from typing import Final

import trio

from bench.harness.compare import Pair
from bench.harness.processes import Crew, Worker, WorkerError
from bench.log.worker import BODY_BYTES, PATTERN
from dep2p.client import Client

WORKER: Final = "bench.log.worker"
_LINES_MAX: Final = 50_000
"""`mosquitto_pub` takes all its input at once, and has only 65,535 packet ids."""
_SPREAD_S: Final = 3.0


async def connect(hub: str, site: str) -> None:
    """Connect the daemons in two directories, and wait until each knows what the other reads."""
    async with Client.open(data_dir=hub) as there, Client.open(data_dir=site) as here:
        await here.connect((await there.listen_addrs())[0])
    await trio.sleep(_SPREAD_S)


async def create_capture(hub: str, site: str) -> None:
    """Have the daemon in the directory ``hub`` capture the readings, and wait until the other one knows that."""
    async with Client.open(data_dir=hub) as there, Client.open(data_dir=site) as here:
        await here.connect((await there.listen_addrs())[0])
        await there.queues.of("bench").create("readings", {"capture": PATTERN})
    await trio.sleep(_SPREAD_S)


async def started_pair(crew: Crew, way: str, reader_at: str, publisher_at: str, pids: tuple[int, ...]) -> Pair:
    """Start a durable reader and a publisher. ``pids`` are the processes between them."""
    reader, publisher = [await crew.start(way, role, WORKER) for role in ("server", "client")]
    await reader.call("serve", place=reader_at)
    await publisher.call("connect", place=publisher_at)
    return Pair(reader, publisher, pids)


async def reached(reader: Worker, count: int) -> float:
    """Wait until the reader has handled so many further messages, and return that time. Raises WorkerError."""
    done = await reader.call("reach", count=count)
    if done["missing"]:
        raise WorkerError(f"{done['missing']:.0f} of {count} acknowledged messages did not arrive")
    return done["ended_s"]


async def publish_numbers(port: int, numbers: range, topic: str = "sensors/hall/temp") -> None:
    """Publish at QoS 1, and return when all are acknowledged. Raises WorkerError."""
    command = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(port), "-q", "1", "-t", topic, "-l"]
    for start in range(0, len(numbers), _LINES_MAX):
        lines = b"".join(b"%0*d\n" % (BODY_BYTES, each) for each in numbers[start : start + _LINES_MAX])
        done = await trio.run_process(command, stdin=lines, capture_stderr=True, check=False)
        if done.returncode:
            raise WorkerError(f"mosquitto_pub failed: {done.stderr.decode()}")
