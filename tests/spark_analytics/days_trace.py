"""A trace of many days: ann publishes at noon and just before midnight, and bob and cat subscribe."""

import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from dep2p.spark_analytics.kernels.stages import splits_of
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from tests.spark_analytics.app_trace import START_US, write_node

DAY_US = 86_400_000_000
REALM = "0a1b2c3d4e5f"


def write_days(directory: Path, days: int, *, first_day: int = 0, cat_ahead_us: int = 0) -> Path:
    """The first day is 2020-01-01. Messages take 5 ms to bob and 9 ms to cat, who misses each one of noon."""
    events = {
        node: [
            schema.RealmEvent(V, node, 0, START_US, "red", name, realm=REALM),
            schema.JoinEvent(V, node, 0, START_US, "chat", realm=REALM),
            schema.LeaveEvent(V, node, 0, START_US + days * DAY_US - 1_000_000, "chat", realm=REALM),
        ]
        for node, name in (("node-a", "ann"), ("node-b", "bob"), ("node-c", "cat"))
    }
    times = [START_US + day * DAY_US + at for day in range(days) for at in (DAY_US // 2, DAY_US - 1_000)][:-1]
    for number, t in enumerate(times):
        msg = b"m%d" % number
        events["node-a"].append(schema.PublishEvent(V, "node-a", 0, t, msg, "chat", realm=REALM))
        events["node-a"].append(schema.DeliverEvent(V, "node-a", 0, t + 2_000, msg, "chat", realm=REALM))
        events["node-a"].append(schema.ClockEvent(V, "node-a", 0, t, "node-b", 0, 10))
        events["node-a"].append(schema.ClockEvent(V, "node-a", 0, t, "node-c", cat_ahead_us, 10))
        for node, delay_us in (("node-b", 5_000), ("node-c", 9_000))[: 1 + number % 2]:
            events[node].append(schema.DeliverEvent(V, node, 0, t + delay_us, msg, "chat", "node-a", realm=REALM))
    for node, written in events.items():
        for event in written:
            event.t += first_day * DAY_US + cat_ahead_us * (node == "node-c")
        write_node(directory, node, written)
    return directory


def as_of_0_2_0(place: Path) -> None:
    """Rewrite silver without date directories, ``kind`` and stored surveys, and with ``msg`` only in publishes."""
    for number, split in enumerate(splits_of((str(path), path) for path in place.glob("part=*/*/*"))):
        for part, files in split.items():
            rows = pa.concat_tables(pq.ParquetFile(file).read() for file in files)
            msg = pc.if_else(pc.equal(rows["kind"], "publish"), rows["msg"], None)
            rows = rows.drop_columns(["kind", "msg"]).append_column("msg", msg)
            pq.write_table(
                rows.append_column("kind", pa.nulls(len(rows), pa.string())), place / f"part={part}/{number}.parquet"
            )
    for directory in [*place.glob("part=*/date=*"), place / "_survey"]:
        shutil.rmtree(directory)


def files_read(rows) -> int:
    """Return Spark's own count of the Parquet files that a DataFrame read when it was collected."""

    def below(plan) -> int:
        kind = plan.getClass().getSimpleName()
        if kind == "FileSourceScanExec":
            return plan.metrics().apply("numFiles").value()
        if kind == "AdaptiveSparkPlanExec":
            return below(plan.executedPlan())
        if kind.endswith("QueryStageExec"):
            return below(plan.plan())
        return sum(below(plan.children().apply(number)) for number in range(plan.children().size()))

    return below(rows._jdf.queryExecution().executedPlan())
