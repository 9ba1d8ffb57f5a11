"""Peak memory of Spark's driver, and CPU time, for a report of so many million events.

``python -m bench.spark.driver_memory --millions 1,10,100``. The first million is a synthetic trace of 200 nodes and an
hour. Each further million is its messages and RPCs again, under other ids, written as silver. Each size has a process
of its own. Its JVM, which is the executor too, has a heap of 1 GB at every size.
"""

import argparse
import re
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from bench.harness.environment import family_cpu_s
from bench.spark.synthetic_trace import write_trace
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.job import ReportOptions, report_of
from dep2p.spark_analytics.kernels.partials import with_columns
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session

_TEXTS = ["node", "peer", "topic", "source"]


def write_copy(first: Path, number: int) -> str:
    """Write the messages and RPCs of the silver ``first`` as further files of the same runs; return their place."""
    place = first.with_name(f"copy-{number}")
    for part in ("part=messages", "part=rpcs"):
        files = [pq.ParquetFile(path, read_dictionary=_TEXTS).read() for path in (first / part).rglob("*.parquet")]
        rows = pa.concat_tables(files).unify_dictionaries()
        source = rows["source"].combine_chunks()
        names = pa.array([f"{name}.{number}" for name in source.dictionary.to_pylist()])
        rows = with_columns(
            rows,
            msg_id=pc.multiply(rows["msg_id"], 2 * number + 1),
            seq=pc.add(rows["seq"], number << 20),
            source=pa.DictionaryArray.from_arrays(source.indices, names),
            source_id=keys_of(names).take(source.indices),
        )
        (place / part).mkdir(parents=True)
        pq.write_table(rows, place / part / "copy.parquet", store_schema=False, write_statistics=False)
    return str(place)


def peak_mb(pid: int | str = "self") -> float:
    """Return the most memory that a process has had resident."""
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6


def measure(silver: list[str]) -> str:
    """Make a report in this process, and return a line about it."""
    session = open_session(SparkOptions(master="local[2]", memory="1g"))
    began_s, used_s = time.perf_counter(), family_cpu_s()
    report = report_of(SparkEngine(session), silver, ReportOptions(), [])
    report.html()
    seconds, cpu_s = time.perf_counter() - began_s, family_cpu_s() - used_s
    close_session(session)
    events = int(report.tables["runs"]["events"].sum())
    tables_bytes = sum(table.memory_usage().sum() for table in report.tables.values())
    return (
        f"{events:>12,} events: driver {peak_mb():.0f} MB, its tables {tables_bytes / 1e6:.1f} MB, "
        f"{seconds:.0f} s, {cpu_s / events * 1e6:.2f} us of CPU an event"
    )


def main(arguments: list[str]) -> None:
    """Print a line for each size."""
    parser = argparse.ArgumentParser(prog="python -m bench.spark.driver_memory", description=__doc__)
    parser.add_argument("--millions", default="1,10,100")
    sizes = sorted(map(int, parser.parse_args(arguments).millions.split(",")))
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-bench-") as scratch,
        ProcessPoolExecutor(1, max_tasks_per_child=1) as processes,
    ):
        raw, first = Path(scratch, "raw"), Path(scratch, "first")
        write_trace(raw, 920_000)
        LocalEngine().compact([str(raw)], str(first))
        silver = [str(first)]
        for millions in sizes:
            silver += [write_copy(first, number) for number in range(len(silver), millions)]
            print(processes.submit(measure, silver).result(), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
