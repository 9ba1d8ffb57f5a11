"""realm/<event>/<whose>/<size>: the bytes that an event costs a realm, beside the same at the least size."""

import math
import sys
from collections.abc import Mapping
from typing import Final

import trio

from bench.harness.compare import FULL, TINY, Run
from bench.harness.processes import UnfinishedRunError, WorkerError
from bench.harness.report import Result, Sample
from bench.realm.works import WorkCost, realm_costs
from dep2p.base.concurrency.exception_groups import unwrap_single

Costs = Mapping[int, Mapping[str, WorkCost]]
"""By size, then by event."""
MEMBERS_MIN: Final = 4
"""Two hubs, and two members that are none."""
_SIZES: Final = (25, 50, 100)
_TINY_SIZES: Final = (MEMBERS_MIN, 6)
_LARGEST: Final = 300
_SIZE_STEP: Final = 25
_FULL_CPU_S: Final = 1_200.0
_HOUR_S: Final = 3_600.0
_TINY_HOUR_S: Final = 300.0


async def realm(run: Run) -> list[Result]:
    """Whole nodes on the network in memory. The results are counts, so a busy machine does not change them."""
    sizes = list(_TINY_SIZES if run.effort == TINY else _SIZES)
    if run.members:
        sizes = [*(size for size in sizes if size < run.members), run.members]
    costs: dict[int, dict[str, WorkCost]] = {}

    async def measure(size: int) -> None:
        idle_s = _TINY_HOUR_S if run.effort == TINY else _HOUR_S
        try:
            with unwrap_single():
                costs[size] = await trio.to_thread.run_sync(realm_costs, size, idle_s)
        except WorkerError as error:
            raise UnfinishedRunError(str(error), _results(costs)) from None
        print(f"realm: {size} members took {_cpu_s(costs[size]):.0f} s of CPU", file=sys.stderr)

    for size in sizes:
        await measure(size)
    if run.effort == FULL and not run.members and (largest := most_that_fit(costs, _FULL_CPU_S)):
        await measure(largest)
    return _results(costs)


def _cpu_s(by_event: Mapping[str, WorkCost]) -> float:
    return sum(cost.cpu_s for cost in by_event.values())


def most_that_fit(costs: Costs, cpu_s: float) -> int | None:
    """Return the largest further size for which all runs together should take at most ``cpu_s``; None if there is none.

    The CPU time of each event is taken to grow by the same power as between the last two sizes, and at least linearly.
    """
    smaller, larger = sorted(costs)[-2:]
    left_s = cpu_s - sum(map(_cpu_s, costs.values()))

    def expected_s(event: str, size: int) -> float:
        known_s = costs[larger][event].cpu_s
        power = math.log(known_s / costs[smaller][event].cpu_s, larger / smaller)
        return known_s * math.pow(size / larger, max(1.0, power))

    sizes = range(_LARGEST, larger, -_SIZE_STEP)
    return next((size for size in sizes if sum(expected_s(event, size) for event in costs[larger]) <= left_s), None)


def _results(costs: Costs) -> list[Result]:
    if not costs:
        return []
    least = min(costs)
    peer = f"with {least}"
    results: list[Result] = []
    for event, base in costs[least].items():
        for size, by_event in costs.items():
            cost = by_event[event]
            counts = {
                "sent_bytes": cost.sent_bytes,
                "writes": cost.writes,
                "connections": cost.connections,
                "signature_checks": cost.signature_checks,
                "cpu_ms": round(cost.cpu_s * 1e3),
            }
            mean, base_mean = Sample(cost.sent_bytes / size), Sample(base.sent_bytes / least)
            busiest, base_busiest = Sample(float(cost.busiest_bytes)), Sample(float(base.busiest_bytes))
            results.append(Result(f"realm/{event}/mean/{size}", "B", peer, [mean], [base_mean], counts))
            results.append(Result(f"realm/{event}/busiest/{size}", "B", peer, [busiest], [base_busiest]))
    return results
