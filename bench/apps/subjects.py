"""subjects/COUNT: one program publishes on COUNT topics in turn, and another one hears them all with one pattern.

The programs are those of `apps`, on daemons with default limits. Each size has daemons of its own, so that their growth
is its own. A round ends when every message has arrived, so a loss ends the benchmark with an error.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import trio

from bench.apps.benchmark import on_daemons, on_nats
from bench.harness.compare import TINY, Pair, Run, alternate
from bench.harness.environment import process_rss_kb
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample

_SUBJECTS: Final = (10, 1_000, 100_000)
_MESSAGES_PER_S: Final = 60_000
"""Messages of a round, for each of its nominal seconds. Rounds go on through the topics, so that all are used."""
_LOST_AFTER_S: Final = 60.0


async def subjects(run: Run) -> list[Result]:
    """Measure each number of topics. Raises WorkerError."""
    sizes = _SUBJECTS[:1] if run.effort is TINY else _SUBJECTS
    messages = round(run.effort.seconds * _MESSAGES_PER_S)
    async with AsyncExitStack() as stack, run.crew() as crew:
        nats = await on_nats(crew, stack)
        ours = [await on_daemons(crew, stack) for _ in sizes]
        for pair in (nats, *ours):
            await pair.server.call("hear_pattern")
        for pair in ours:
            await pair.client.call("greet_pattern")
            await pair.server.call("reach", count=1)
        before_kb = {pid: process_rss_kb(pid) for pair in ours for pid in pair.broker_pids}
        measures = [
            partial(_measure, side, size, messages)
            for size, pair in zip(sizes, ours, strict=True)
            for side in (pair, nats)
        ]
        samples = await alternate(run, measures)
        grown_mb = [round(max(process_rss_kb(pid) - before_kb[pid] for pid in each.broker_pids) / 1e3) for each in ours]
    return [
        Result(f"subjects/{size}", "1/s", "nats-py", mine, theirs, {"grown_mb": grown})
        for size, mine, theirs, grown in zip(sizes, samples[::2], samples[1::2], grown_mb, strict=True)
    ]


async def _measure(pair: Pair, size: int, messages: int) -> Sample:
    before_s = pair.cpu_s()
    done = await pair.client.call("spread", subjects=size, count=messages)
    with trio.move_on_after(_LOST_AFTER_S):
        done |= await pair.server.call("reach", count=messages)
        cpu_us = (pair.cpu_s() - before_s) / messages * 1e6
        return Sample(messages / (done["ended_s"] - done["began_s"]), cpu_us=cpu_us)
    raise WorkerError(f"messages were lost with {size:,} topics")
