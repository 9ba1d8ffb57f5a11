"""Peak memory of a report of many topics and subscriptions, against that of as many events on one topic.

``python -m bench.spark.topic_memory --engine spark``. Devices publish one reading each, while a job on another member
subscribes to their pattern again and again. On Spark, the report also queries the view ``deliveries``.
"""

import argparse
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import zstandard

from bench.spark.driver_memory import peak_mb
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.job import ReportOptions, run
from dep2p.spark_analytics.metrics.analysis import AnalysisOptions
from dep2p.spark_analytics.queries import NamedQuery
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session
from dep2p.traces import schema
from dep2p.traces.files import FileName, GrowingFile
from dep2p.traces.schema import SCHEMA_VERSION as V

PATTERN = "sensors.>"
_START_US = 1_577_836_800_000_000
_EVERY_US = 10_000_000


def write_trace(place: Path, readings: int, topics: int, subscriptions: int) -> None:
    """Write the traces of a site and of a job. Each reading arrives during one of the job's subscriptions."""
    site: list[schema.TraceEvent] = [schema.NodeStartEvent(V, "site", 0, _START_US, "0.7.0")]
    job: list[schema.TraceEvent] = [schema.NodeStartEvent(V, "job", 0, _START_US, "0.7.0")]
    for turn in range(subscriptions):
        begin, consumer = _START_US + turn * _EVERY_US, f"#{turn} job.py"
        job += [
            schema.JoinEvent(V, "job", 0, begin, PATTERN),
            schema.ReaderEvent(V, "job", 0, begin, PATTERN, consumer, "open"),
        ]
        for number in range(turn, readings, subscriptions):
            t, msg, topic = begin + 1_000_000, b"%d" % number, f"sensors.device{number % topics}"
            site.append(schema.PublishEvent(V, "site", 0, t, msg, topic))
            job.append(schema.DeliverEvent(V, "job", 0, t + 2_000, msg, topic, "site"))
        end = begin + _EVERY_US // 2
        job += [
            schema.ReaderEvent(V, "job", 0, end, PATTERN, consumer, "closed"),
            schema.LeaveEvent(V, "job", 0, end, PATTERN),
        ]
    for events in (site, job):
        for seq, event in enumerate(events):
            event.seq = seq
        file = GrowingFile(place, FileName(events[0].node, _START_US * 1_000, 0), _START_US)
        file.append(events, zstandard.ZstdCompressor())
        file.finish()


def measure(place: Path, engine: str, groups: list[str]) -> str:
    """Make a report in this process, and return a line about it."""
    analysis, traces = AnalysisOptions(groups=groups), [str(place / "traces")]
    if engine == "local":
        run(LocalEngine(), traces, place / "report", ReportOptions(analysis))
        return f"{peak_mb():.0f} MB"
    session = open_session(SparkOptions(master="local[2]", memory="1g"))
    query = NamedQuery("due", "SELECT count_if(due) AS n FROM deliveries")
    result = run(SparkEngine(session), traces, place / "report", ReportOptions(analysis, queries=[query]))
    jvm_mb = peak_mb(session.sparkContext._jvm.ProcessHandle.current().pid())
    close_session(session)
    return f"driver {peak_mb():.0f} MB, JVM {jvm_mb:.0f} MB, {result.figures['query']}"


def main(arguments: list[str]) -> None:
    """Print a line for one topic, and one for many."""
    parser = argparse.ArgumentParser(prog="python -m bench.spark.topic_memory", description=__doc__)
    parser.add_argument("--engine", choices=("local", "spark"), default="local")
    parser.add_argument("--topics", type=int, default=50_000)
    parser.add_argument("--subscriptions", type=int, default=7_200)
    parser.add_argument("--ungrouped", action="store_true", help="report each topic by itself")
    given = parser.parse_args(arguments)
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as processes:
        for topics in (1, given.topics):
            with tempfile.TemporaryDirectory(prefix="dep2p-bench-") as scratch:
                write_trace(Path(scratch, "traces"), given.topics, topics, given.subscriptions)
                line = processes.submit(measure, Path(scratch), given.engine, [] if given.ungrouped else [PATTERN])
                print(f"{topics:>7,} topics: {line.result()}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
