"""apps/readings/WORK: what a fleet pays for a reading, a small JSON value that one pattern hears.

burst      bytes on one topic, buffered
typed      a dict on one topic, buffered
gateway    a dict on each of 1,000 topics in turn, buffered
awaited    the same by `await client.publish`; NATS flushes after each publish, so both wait for one answer
devices    single readings of 20 nodes; the figure is the readings for a CPU second of the receiving side
nodes      `gateway` to ten daemons with a reader each
readers    `gateway` to ten readers of one daemon
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bench.apps.servers import DAEMON_OPTIONS, started_nats
from bench.harness.compare import TINY, Run, alternate
from bench.harness.environment import process_cpu_s
from bench.harness.processes import Crew, Worker
from bench.harness.report import Result, Sample
from bench.messaging.daemon import directory_in, ready_daemon
from dep2p import Realm

_WORKER: Final = "bench.apps.readings_worker"
_TARGETS: Final = {"burst": 0.6, "typed": 0.6, "gateway": 0.6, "awaited": 0.7, "devices": 0.5}


@dataclass(frozen=True, slots=True)
class _Fleet:
    """The programs of one side, and the daemons or the server whose CPU time counts."""

    sender: Worker
    readers: Sequence[Worker]
    server_pids: Sequence[int]

    async def measure(self, work: str, seconds: float) -> Sample:
        programs = self.readers if work == "devices" else (self.sender, *self.readers)
        pids = [*self.server_pids, *(each.pid for each in programs)]
        before_s = sum(map(process_cpu_s, pids))
        done = await self.sender.call("send", work=work, seconds=seconds)
        for reader in self.readers:
            done |= await reader.call("reach", count=int(done["count"]))
        cpu_s = sum(map(process_cpu_s, pids)) - before_s
        taken_s = cpu_s if work == "devices" else done["ended_s"] - done["began_s"]
        return Sample(done["count"] / taken_s, cpu_us=cpu_s / done["count"] * 1e6)


async def readings(run: Run) -> list[Result]:
    """Measure each work. Raises WorkerError."""
    many = 2 if run.effort is TINY else 10
    return [
        *await _compare(run, list(_TARGETS), daemons=1, readers=1),
        *await _compare(run, ["readers"], daemons=1, readers=many),
        *await _compare(run, ["nodes"], daemons=many, readers=many),
    ]


async def _compare(run: Run, works: list[str], *, daemons: int, readers: int) -> list[Result]:
    results: list[Result] = []
    realm = Realm.generate("bench")
    async with AsyncExitStack() as stack, run.crew() as crew:
        url, nats_pid = started_nats(stack)
        started = [await stack.enter_async_context(ready_daemon(realm, *DAEMON_OPTIONS)) for _ in range(daemons + 1)]
        pids, places = [pid for pid, _ in started], [place for _, place in started]
        ours, addresses = await _fleet(crew, "daemon", places[0], places[1:] * (readers // daemons), pids)
        theirs, _ = await _fleet(crew, "nats", url, [url] * readers, [nats_pid])
        for work in works:
            if work == "devices":
                count, place = 2 if run.effort is TINY else 20, stack.enter_context(directory_in(realm))
                ours = replace(ours, sender=await crew.start("nodes", "devices", _WORKER), server_pids=pids[1:])
                await ours.sender.call("add_devices", place=place, addresses=addresses, count=count)
                await theirs.sender.call("add_devices", place=url, count=count)
            measures = [partial(side.measure, work, run.effort.seconds) for side in (ours, theirs)]
            mine, others = await alternate(run, measures)
            results.append(Result(f"apps/readings/{work}", "1/s", "nats-py", mine, others, target=_TARGETS.get(work)))
    return results


async def _fleet(crew: Crew, way: str, source: str, places: list[str], pids: list[int]) -> tuple[_Fleet, list[str]]:
    """Start a sender at ``source`` and a reader at each of ``places``. Also return the readers' nodes' addresses."""
    readers = [await crew.start(way, "reader", _WORKER) for _ in places]
    addresses = list({await each.call_text("hear", place=place) for each, place in zip(readers, places, strict=True)})
    sender = await crew.start(way, "sender", _WORKER)
    await sender.call("connect", place=source, addresses=addresses)
    return _Fleet(sender, readers, pids), addresses
