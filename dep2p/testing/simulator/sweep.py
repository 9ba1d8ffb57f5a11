"""Sweeps: one simulation for each combination of the values of some parameters."""

import gc
import itertools
import math
import re
from collections.abc import Sequence
from typing import Final

from dep2p.testing.simulator.simulator import Scenario, simulate

RUNS_MAX: Final = 100_000


def combinations(axes: Sequence[str]) -> list[dict[str, str]]:
    """Expand texts like ``d=4,6,8`` and ``seed=1..20``; the last changes fastest. Raises ``ValueError``."""
    values: dict[str, Sequence[object]] = {}
    for axis in axes:
        name, _, given = axis.partition("=")
        span = re.fullmatch(r"(\d{1,9})\.\.(\d{1,9})", given)
        listed = range(int(span[1]), int(span[2]) + 1) if span else list(dict.fromkeys(given.split(",")))
        if name in values or not given or not listed:
            raise ValueError(f"invalid sweep {axis!r}: name each option once, as in d=4,6,8 or seed=1..20")
        values[name] = listed
    if (runs := math.prod(map(len, values.values()))) > RUNS_MAX:
        raise ValueError(f"the sweep has {runs:,} runs (limit {RUNS_MAX:,}): list fewer values")
    return [dict(zip(values, map(str, chosen), strict=True)) for chosen in itertools.product(*values.values())]


def run_one(scenario: Scenario) -> tuple[str, dict[str, float]]:
    """Return the trace hash and the main figures of a scenario: the work of one task."""
    report = simulate(scenario)
    gc.collect()  # the world of this run, before the next one is built
    return report.trace_hash, {
        "delivery_ratio": report.deliveries.ratio,
        "latency_p50_ms": report.deliveries.latency_ms.p50,
        "latency_p99_ms": report.deliveries.latency_ms.p99,
        "copies_per_delivery": report.copies_per_delivery,
        "mesh_sybil_share": report.mesh_sybil_share,
    }
