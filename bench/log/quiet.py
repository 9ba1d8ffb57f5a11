"""log/quiet-topics: a gateway publishes to 2,000 topics in turn, so each of them is quiet.

64 tasks wait for their receipts from a hub's capture, and a durable handler on the hub reads all of it. JetStream gets
the same programs on one server.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from bench.apps.servers import started_nats
from bench.harness.compare import Pair, Run, ours_and_theirs
from bench.harness.report import Result, Sample
from bench.log.stage import create_capture, reached, started_pair
from bench.mqtt.brokers import daemons

_TOPICS: Final = 2_000
_TASKS: Final = 64


async def quiet_topics(run: Run) -> list[Result]:
    """Measure the rate. Raises WorkerError."""
    async with AsyncExitStack() as stack, run.crew() as crew:
        site, hub = await daemons(stack, 2)
        await create_capture(hub.data_dir, site.data_dir)
        sides = [await started_pair(crew, "daemon", hub.data_dir, site.data_dir, (site.pid, hub.pid))]
        if run.has_peers:
            url, pid = started_nats(stack)
            sides.append(await started_pair(crew, "nats", url, url, (pid,)))
        for each in sides:  # a topic's first reading is not what a fleet pays for all day
            await _measure(each, 0.0)
        ours, theirs = await ours_and_theirs(run, [partial(_measure, each, run.effort.seconds) for each in sides])
    return [Result("log/quiet-topics", "msg/s", "JetStream", ours, theirs)]


async def _measure(pair: Pair, seconds: float) -> Sample:
    before_s = pair.cpu_s()
    done = await pair.client.call("sweep", topics=_TOPICS, tasks=_TASKS, seconds=seconds)
    ended_s = await reached(pair.server, count := int(done["count"]))
    return Sample(count / (ended_s - done["began_s"]), cpu_us=(pair.cpu_s() - before_s) / count * 1e6)
