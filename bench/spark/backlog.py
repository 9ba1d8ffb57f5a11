"""The CPU time of a round of the trace pipeline while reliable publishes wait: ``python -m bench.spark.backlog``.

The pipelines take turns on the local engine, so that the machine's load affects them alike.
"""

import json
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

from bench.harness.processes import WorkerError
from bench.spark.month_trace import DAY_S, MonthTrace
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.job import ReportOptions

_CASES: Final = ((1, 0), (1, 36_000), (14, 0), (14, 36_000), (1, 360_000))
"""The days of the trace, and the publishes that have waited since its first 20 hours."""
_HELD_UNTIL_S: Final = 20 * 3_600
_EVERY_S: Final = 600
_ROUNDS: Final = 3


def _round_cpu_s(trace: MonthTrace, until_s: int) -> float:
    trace.write(until_s)
    options, began_s = FollowOptions(True, 20 * 24, 0.0, 0), time.process_time()
    follow(LocalEngine(), [str(trace.directory)], trace.directory.with_name("report"), ReportOptions(), options)
    return time.process_time() - began_s


def main() -> None:
    """Print the median of each case. Raises WorkerError if a report has lost count of what waits."""
    with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as scratch:
        traces: list[MonthTrace] = []
        for days, count in _CASES:
            held_each, directory = count * _EVERY_S // _HELD_UNTIL_S, Path(scratch, f"{days}-{count}", "traces")
            traces.append(MonthTrace(directory, 6, _EVERY_S, held_each=held_each, held_until_s=_HELD_UNTIL_S))
            _round_cpu_s(traces[-1], days * DAY_S - _ROUNDS * _EVERY_S)
        rounds = [[_round_cpu_s(each, each.now_s + _EVERY_S) for each in traces] for _ in range(_ROUNDS)]
        for (days, count), trace, costs in zip(_CASES, traces, zip(*rounds, strict=True), strict=True):
            topics = json.loads((trace.directory.with_name("report") / "summary.json").read_text())["topics"]
            if (waiting := sum(each["waiting_deliveries"] for each in topics)) != count:
                raise WorkerError(f"{count:,} publishes wait, but the report counts {waiting:,}")
            print(f"day {days}, {count:,} publishes wait: {median(costs):.2f} s of CPU time for a round")


if __name__ == "__main__":
    main()
