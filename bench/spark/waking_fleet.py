"""A month of a pipeline whose devices keep resubscribing: ``python -m bench.spark.waking_fleet``.

MQTT devices wake every 15 minutes, subscribe to their commands, and sleep again, while an archive at the hub reads
without a pause. The pipeline runs on the local engine, and takes the ``--keep-days`` that its report first advises.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import zstandard

from bench.spark.driver_memory import peak_mb
from bench.spark.month_trace import DAY_S, START_S
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.follow import FollowOptions, follow
from dep2p.spark_analytics.job import JobResult, ReportOptions
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.metrics.selection import ROWS_MAX

COMMANDS: Final = "commands.>"
READINGS: Final = "readings"
_WAKE_S: Final = 900
_HOUR_S: Final = 3_600
_AWAKE_S: Final = 15
_ARCHIVE: Final = {"topic": READINGS, "consumer": "#1 archive.py", "state": "open"}
_Event = tuple[float, str, str, dict[str, object]]
"""(seconds after `START_S`, node, kind, other fields)."""


@dataclass
class WakingFleet:
    """From ``lossy_from_s`` on, every seventh device's messages are lost. ``missing`` counts them by topic."""

    directory: Path
    devices: int
    lossy_from_s: int
    now_s: int = 0
    missing: Counter[str] = field(default_factory=Counter[str])
    _seqs: Counter[str] = field(default_factory=Counter[str])

    def write(self, until_s: int) -> None:
        """Store the events up to this time, in a file for each node and hour."""
        for hour_s in range(self.now_s, until_s, _HOUR_S):
            events = _opening(hour_s)
            for turn_s in range(hour_s, hour_s + _HOUR_S, _WAKE_S):
                for device in range(self.devices):
                    events += self._waking(turn_s + 1 + (_WAKE_S - 2 * _AWAKE_S) * device / self.devices, device)
            events.sort(key=lambda event: event[0])
            for node in ("hub", "site"):
                self._store(hour_s, node, [each for each in events if each[1] == node])
            self.now_s = hour_s + _HOUR_S

    def _waking(self, at_s: float, device: int) -> list[_Event]:
        events: list[_Event] = []
        for topic in (f"commands.d{device}", f"commands.d{device}.>"):  # as for the MQTT filter commands/dN/#
            for after_s, kind, state in ((0, "join", "open"), (_AWAKE_S, "leave", "closed")):
                reader: dict[str, object] = {"topic": topic, "consumer": f"#{at_s} the MQTT broker", "state": state}
                events += [(at_s + after_s, "site", kind, {"topic": topic}), (at_s + after_s, "site", "reader", reader)]
        flows = (("hub", "site", COMMANDS, f"commands.d{device}.valve"), ("site", "hub", READINGS, READINGS))
        for author, reader_node, group, topic in flows:
            message: dict[str, object] = {"msg": f"{author} {at_s}".encode(), "topic": topic}
            events.append((at_s + 10, author, "publish", message))
            if at_s >= self.lossy_from_s and device % 7 == 0:
                self.missing[group] += 1
            else:
                events.append((at_s + 10.01, reader_node, "deliver", {**message, "peer": author}))
        return events

    def _store(self, hour_s: int, node: str, events: list[_Event]) -> None:
        lines = [
            {"kind": kind, "v": 1, "node": node, "seq": seq, "t": round((START_S + at_s) * 1e6), **fields}
            for seq, (at_s, _, kind, fields) in enumerate(events, self._seqs[node])
        ]
        self._seqs[node] += len(lines)
        folder = self.directory / time.strftime("date=%Y-%m-%d/hour=%H", time.gmtime(START_S + hour_s))
        folder.mkdir(parents=True, exist_ok=True)
        file = folder / f"{node}-{START_S * 10**9}-{hour_s // _HOUR_S:06}.ndjson.zst"
        file.write_bytes(zstandard.compress(msgspec.json.Encoder().encode_lines(lines)))


def _opening(hour_s: int) -> list[_Event]:
    """Return what begins and ends the files of an hour: the start or a restatement, and a heartbeat."""
    events: list[_Event] = []
    for node in ("hub", "site"):
        restated: _Event = (hour_s, node, "depths", {"depths": [], "reason": "restated"})
        events.append(restated if hour_s else (0, node, "node_start", {"version": "0.8.0"}))
        events.append((hour_s + _HOUR_S - 1, node, "depths", {"depths": [], "reason": "idle"}))
    if not hour_s:
        return [*events, (0, "hub", "join", {"topic": READINGS}), (0, "hub", "reader", {**_ARCHIVE})]
    events.append((hour_s, "hub", "mesh", {"topic": READINGS, "peers": [], "reason": "restated"}))
    return [*events, (hour_s, "hub", "reader", {**_ARCHIVE, "reason": "restated"})]


class PipelineRound(NamedTuple):
    """What one round has found, and what it has cost."""

    result: JobResult
    cpu_s: float
    peak_mb: float

    @property
    def missing(self) -> Counter[str]:
        """The missing deliveries of each topic that has some."""
        return +Counter({each["topic"]: each["missing_deliveries"] for each in self.result.figures["topics"]})

    @property
    def advised_days(self) -> int:
        """The ``--keep-days`` that a finding names, or 0."""
        advised = (each.evidence.get("keep_days") for each in self.result.findings)
        return next((each for each in advised if isinstance(each, int)), 0)


def run_round(traces: Path, out: Path, keep_days: int, rows_max: int) -> PipelineRound:
    """Start the pipeline for one round."""
    options, began_s = ReportOptions(AnalysisOptions(groups=[COMMANDS], rows_max=rows_max)), time.process_time()
    result = follow(LocalEngine(), [str(traces)], out, options, FollowOptions(once=True, keep_days=keep_days))
    assert result is not None
    return PipelineRound(result, time.process_time() - began_s, peak_mb())


def main(arguments: list[str]) -> int:
    """Print the advice, and the cost of a round that adds an hour on day 7 and on the last day."""
    parser = argparse.ArgumentParser(prog="python -m bench.spark.waking_fleet", description=__doc__)
    parser.add_argument("--devices", type=int, default=1_000)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--rows-max", type=int, default=ROWS_MAX)
    given, keep_days = parser.parse_args(arguments), 0
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-bench-") as scratch,
        ProcessPoolExecutor(1, max_tasks_per_child=1) as processes,
    ):
        fleet = WakingFleet(Path(scratch, "traces"), given.devices, (given.days - 1) * DAY_S)
        out = Path(scratch, "report")

        def round_at(until_s: int) -> PipelineRound:
            fleet.write(until_s)
            return processes.submit(run_round, fleet.directory, out, keep_days, given.rows_max).result()

        counted = Counter[str]()
        for day in range(1, given.days + 1):
            made = round_at(day * DAY_S - _HOUR_S)
            if made.advised_days:
                keep_days = made.advised_days
                print(f"day {day}: the report advises --keep-days {keep_days}", flush=True)
            if day in (7, given.days):
                made = round_at(day * DAY_S)
                counted = made.missing
                print(f"day {day}: a round takes {made.cpu_s:.1f} CPU seconds and {made.peak_mb:,.0f} MB", flush=True)
            for folder in sorted(fleet.directory.glob("date=*"))[:-2]:  # as `trace collect --keep 2d` does
                shutil.rmtree(folder)
    print(f"planted {dict(fleet.missing)}, counted {dict(counted)}")
    return int(counted != fleet.missing)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
