"""log: acknowledged publishes through another member's capture to a durable reader, beside JetStream and Mosquitto.

A round ends when the reader has handled all of it. In `captured`, each publish also waits for the capture's receipt;
in `accepted`, only for its own daemon's disk. Ours signs and waits for two disks; the peers' defaults do neither.
In the rows `synced`, JetStream waits for its one disk too. The rows with one task also give the median delay from
the call to the reader's handler.
"""

import shutil
import subprocess
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from typing import Final

import trio

from bench.apps.servers import started_nats
from bench.harness.compare import Pair, Run, alternate, ours_and_theirs
from bench.harness.processes import Crew, WorkerError
from bench.harness.report import Result, Sample
from bench.harness.servers import missing, nats_can_sync
from bench.log.absent import absent_subscribers
from bench.log.answer import answer
from bench.log.backlog import backlog
from bench.log.fleet import fleet
from bench.log.quiet import quiet_topics
from bench.log.stage import create_capture, reached, started_pair
from bench.log.subscribers import subscribers
from bench.log.worker import BODY_BYTES
from bench.mqtt.benchmark import open_flow
from bench.mqtt.brokers import daemons, mosquittos

_CALLS: Final = ("captured", "accepted")
_TASKS: Final = (64, 1)
_MQTT_PER_S: Final = 10_000
"""The messages of a round for each second of the effort."""


async def log(run: Run) -> list[Result]:
    """Measure all cases. Raises WorkerError."""
    if shutil.which("mosquitto_pub") is None:
        raise WorkerError(str(missing("mosquitto-clients")))
    parts = log_rates, answer, subscribers, fleet, quiet_topics, backlog, absent_subscribers
    return [result for part in parts for result in await part(run)]


async def log_rates(run: Run) -> list[Result]:
    """Measure the rates from one site to one hub. Raises WorkerError."""
    results: list[Result] = []
    async with AsyncExitStack() as stack, run.crew() as crew:
        site, hub = await daemons(stack, 2)
        await create_capture(hub.data_dir, site.data_dir)
        pair = await started_pair(crew, "daemon", hub.data_dir, site.data_dir, (site.pid, hub.pid))
        sides = [pair]
        if run.has_peers:
            url, pid = started_nats(stack)
            sides.append(await started_pair(crew, "nats", url, url, (pid,)))
        for call, tasks in product(_CALLS, _TASKS):
            ours, theirs = await ours_and_theirs(run, [partial(_measure, each, call, tasks, run) for each in sides])
            results.append(Result(f"log/{call}/{tasks}", "msg/s", "JetStream", ours, theirs))
        if run.has_peers:
            results += await _synced_rates(run, stack, crew, pair)
        count = round(run.effort.seconds * _MQTT_PER_S)
        measures = [partial(_mqtt, pair, await _device(stack, site.port), count)]
        if run.has_peers:
            bridged = await open_flow(stack, mosquittos(stack, 2), 1)
            measures.append(partial(bridged.measure, count))
        ours, theirs = await ours_and_theirs(run, measures)
        results.append(Result("log/mqtt-captured", "msg/s", "mosquitto", ours, theirs))
    return results


async def _synced_rates(run: Run, stack: AsyncExitStack, crew: Crew, pair: Pair) -> list[Result]:
    url, pid = started_nats(stack, syncs=True)
    sides = pair, await started_pair(crew, "nats", url, url, (pid,))
    peer = "JetStream, synced" if nats_can_sync() else "JetStream before 2.10, which cannot sync"
    results: list[Result] = []
    for tasks in _TASKS:
        ours, theirs = await alternate(run, [partial(_measure, each, "captured", tasks, run) for each in sides])
        results.append(Result(f"log/captured/{tasks}/synced", "msg/s", peer, ours, theirs))
    return results


async def _device(stack: AsyncExitStack, port: int) -> trio.abc.SendStream:
    command = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(port), "-q", "1", "-t", "sensors/hall/temp", "-l"]
    process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE)
    assert process.stdin is not None
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    return await stack.enter_async_context(process.stdin)


async def _measure(pair: Pair, call: str, tasks: int, run: Run) -> Sample:
    if is_timed := tasks == 1:  # with many tasks, a delay would only show the length of their backlog
        await pair.server.call("note_delays")
    before_s = pair.cpu_s()
    done = await pair.client.call("repeat", call=call, tasks=tasks, seconds=run.effort.seconds, is_timed=is_timed)
    ended_s = await reached(pair.server, count := int(done["count"]))
    cpu_us = (pair.cpu_s() - before_s) / count * 1e6
    p50_ms = (await pair.server.call("median_delay"))["p50_ms"] if is_timed else None
    return Sample(count / (ended_s - done["began_s"]), p50_ms=p50_ms, cpu_us=cpu_us)


async def _mqtt(pair: Pair, device: trio.abc.SendStream, count: int) -> Sample:
    before_s, began_s = pair.cpu_s(), trio.current_time()
    await device.send_all((b"x" * BODY_BYTES + b"\n") * count)
    await reached(pair.server, count)
    return Sample(count / (trio.current_time() - began_s), cpu_us=(pair.cpu_s() - before_s) / count * 1e6)
