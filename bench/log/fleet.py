"""log/fleet/64: acknowledged publishes in an ordinary realm, where few of the shortcuts for a lone hub apply.

Two sites publish from 32 tasks each, and wait for their receipts. The hub has the capture, a trace, and a plain
subscriber of another topic. The durable reader is on a fourth member. JetStream gets the same programs on one server.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import trio

from bench.apps.servers import started_nats
from bench.harness.compare import Run, ours_and_theirs
from bench.harness.processes import Crew, Worker
from bench.harness.report import Result, Sample
from bench.log.stage import WORKER, create_capture, reached
from bench.mqtt.brokers import daemons
from dep2p.client import Client

_TASKS_PER_SITE: Final = 32


async def fleet(run: Run) -> list[Result]:
    """Measure the rate. Raises WorkerError."""
    async with AsyncExitStack() as stack, run.crew() as crew:
        hub, office, *sites = [each.data_dir for each in await daemons(stack, 4)]
        await create_capture(hub, sites[0])
        sides = [await _programs(crew, "daemon", office, sites)]
        if run.has_peers:
            url, _pid = started_nats(stack)
            sides.append(await _programs(crew, "nats", url, [url, url]))
        async with Client.open(data_dir=hub) as client, client.subscribe("alarms.>"):
            await client.tracer.start(f"{hub}/fleet-trace")
            ours, theirs = await ours_and_theirs(run, [partial(_measure, run, *each) for each in sides])
    return [Result("log/fleet/64", "msg/s", "JetStream", ours, theirs)]


async def _programs(crew: Crew, way: str, reader_at: str, sites: list[str]) -> tuple[Worker, list[Worker]]:
    reader = await crew.start(way, "server", WORKER)
    await reader.call("serve", place=reader_at)
    publishers = [await crew.start(way, "client", WORKER) for _ in sites]
    for publisher, place in zip(publishers, sites, strict=True):
        await publisher.call("connect", place=place)
    return reader, publishers


async def _measure(run: Run, reader: Worker, publishers: list[Worker]) -> Sample:
    done: list[dict[str, float]] = []

    async def publish(program: Worker) -> None:
        done.append(await program.call("repeat", call="captured", tasks=_TASKS_PER_SITE, seconds=run.effort.seconds))

    async with trio.open_nursery() as nursery:
        for program in publishers:
            nursery.start_soon(publish, program)
    count = int(sum(each["count"] for each in done))
    return Sample(count / (await reached(reader, count) - min(each["began_s"] for each in done)))
