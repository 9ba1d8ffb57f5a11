"""log/subscriber/…: reliable publishes from 64 tasks to ordinary subscribers on another member, without a capture.

A round ends when every subscriber has handled all of it. Each subscriber is a process that confirms each message; on
JetStream it has a consumer of its own.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final, NamedTuple

from bench.apps.servers import started_nats
from bench.harness.compare import Run, ours_and_theirs
from bench.harness.processes import Crew, Worker
from bench.harness.report import Result, Sample
from bench.log.stage import WORKER, connect, reached
from bench.mqtt.brokers import daemons

_TASKS: Final = 64
_ROWS: Final = {"64": 1, "ten": 10}
"""The number of subscribers of each row."""


class _Side(NamedTuple):
    way: str
    reader_at: str
    publisher: Worker
    readers: list[Worker]


async def subscribers(run: Run) -> list[Result]:
    """Measure the rates. Raises WorkerError."""
    results: list[Result] = []
    async with AsyncExitStack() as stack, run.crew() as crew:
        site, hub = [each.data_dir for each in await daemons(stack, 2)]
        sides = [await _side(crew, "daemon", hub, site)]
        if run.has_peers:
            url, _pid = started_nats(stack)
            sides.append(await _side(crew, "nats", url, url))
        for row, count in _ROWS.items():
            for side in sides:
                await _add_readers(crew, side, count)
            await connect(hub, site)
            ours, theirs = await ours_and_theirs(run, [partial(_measure, run, each) for each in sides])
            results.append(Result(f"log/subscriber/{row}", "msg/s", "JetStream", ours, theirs))
    return results


async def _side(crew: Crew, way: str, reader_at: str, publisher_at: str) -> _Side:
    publisher = await crew.start(way, "client", WORKER)
    await publisher.call("connect", place=publisher_at)
    return _Side(way, reader_at, publisher, [])


async def _add_readers(crew: Crew, side: _Side, count: int) -> None:
    while len(side.readers) < count:
        side.readers.append(reader := await crew.start(side.way, "server", WORKER))
        await reader.call("subscribe", place=side.reader_at, name=f"reader{len(side.readers)}")


async def _measure(run: Run, side: _Side) -> Sample:
    done = await side.publisher.call("repeat", call="accepted", tasks=_TASKS, seconds=run.effort.seconds)
    count = int(done["count"])
    ended_s = max([await reached(each, count) for each in side.readers])
    return Sample(count / (ended_s - done["began_s"]))
