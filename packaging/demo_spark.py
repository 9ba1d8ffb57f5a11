"""`make demo-spark`: the traces and the sensor readings of three daemons go through Spark; ends by itself.

Everything runs on loopback. The traces, the table and the report stay in build/demo-spark, or in the directory given.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from demo import Person, expect

from dep2p.spark import register
from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session

MESSAGES = 10
TIMEOUT_S = 300.0
QUERY = (
    "SELECT node_name, count_if(delivered) AS delivered, round(median(latency_ms), 1) AS median_ms "
    "FROM deliveries WHERE topic = 'chat' GROUP BY node_name ORDER BY node_name"
)


def wait_for(
    jobs: Mapping[str, "subprocess.Popen[str]"], report: Path, what: str, holds: Callable[[int, int], bool]
) -> None:
    """Wait until the numbers of nodes and of delivered messages in the live report satisfy ``holds``.

    End the demo if one of the ``jobs`` that make the report has ended.
    """
    print(f"\nWaiting until the live report shows {what} …", flush=True)
    deadline, summary = time.monotonic() + TIMEOUT_S, report / "summary.json"
    while time.monotonic() < deadline:
        for name, job in jobs.items():
            if job.poll() is not None:
                raise SystemExit(f"the {name} has ended with the status {job.returncode}:\n{unread_errors(job)}")
        if summary.exists():
            figures = json.loads(summary.read_text())
            if holds(figures["nodes"], sum(topic["deliveries"] for topic in figures["topics"])):
                return
        time.sleep(0.5)
    raise SystemExit(f"the report did not show {what} within {TIMEOUT_S:.0f} s")


def unread_errors(job: "subprocess.Popen[str]") -> str:
    """Return what a job that has ended wrote to standard error. Its JVM may live on, and keep the pipe open."""
    assert job.stderr is not None
    os.set_blocking(job.stderr.fileno(), False)
    return "".join(iter(job.stderr.readline, ""))


def average_readings(hub: Person, sensors: dict[Person, tuple[int, ...]]) -> None:
    """Capture readings at the hub, average them in Structured Streaming, and publish the averages to a queue."""
    print("\nSpark also reads the messages themselves. A queue captures the readings, and another takes the results.")
    hub.run("queue", "create", "readings", "--realm", "team", "--capture", "sensors.>")
    hub.run("queue", "create", "averages", "--realm", "team")
    for person, values in sensors.items():
        for celsius in values:
            person.run("publish", f"sensors.{person.name}", json.dumps({"celsius": celsius}), "--reliable")
    print('\nreadStream.format("dep2p") → the average of each topic → writeStream.format("dep2p") …', flush=True)
    spark, daemon = open_session(SparkOptions(memory="1g")), {"dataDir": str(hub.directory), "realm": "team"}
    try:
        register(spark)
        (
            spark.readStream.format("dep2p")
            .load(queue="readings", startingOffsets="earliest", **daemon)
            .selectExpr("topic", "from_json(string(value), 'celsius double').celsius AS celsius")
            .groupBy("topic")
            .avg("celsius")
            .selectExpr("topic AS key", "string(`avg(celsius)`) AS value")
            .writeStream.format("dep2p")
            .outputMode("complete")
            .trigger(availableNow=True)
            .start(queue="averages", checkpointLocation=str(hub.directory.parent / "checkpoint"), **daemon)
            .awaitTermination(TIMEOUT_S)
        )
    finally:
        close_session(spark)
    printed = hub.run("queue", "browse", "averages", "--realm", "team")
    for values in sensors.values():
        expect(str(sum(values) / len(values)), printed)


def main(out: Path) -> None:
    """The story."""
    started = time.monotonic()
    traces, report = out / "traces", out / "report"
    for place in (traces, report):
        shutil.rmtree(place, ignore_errors=True)
    traces.mkdir(parents=True)
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-demo-") as root,
        Person("ann", Path(root)) as ann,
        Person("bob", Path(root)) as bob,
        Person("cat", Path(root)) as cat,
    ):
        for person in (ann, bob, cat):
            person.wait_until_ready()
        print("Three daemons run. ann makes a realm and invites the others.")
        ann.run("realm", "new", "team")
        invite = ann.run("realm", "invite", "team", "--uses", "2").strip().splitlines()[-1]
        for person in (bob, cat):
            person.run("realm", "join", invite)

        print("\nOne command collects the traces of all members, and one runs Spark on them.")
        collector = ann.start("trace", "collect", str(traces), "--start", "--every", "2")
        spark = ann.start("trace", "pipeline", str(traces), "--out", str(report), "--every", "5", "--memory", "1g")
        jobs = {"collector": collector, "pipeline": spark}
        wait_for(jobs, report, "all three nodes", lambda nodes, _: nodes == 3)
        for person in (ann, cat):
            person.start("subscribe", "chat")
        for number in range(MESSAGES):
            bob.run("publish", "chat", f"message {number}", "--on-no-peers", "queue")
        wait_for(jobs, report, "the deliveries", lambda _, deliveries: deliveries >= 2 * MESSAGES)

        for child in (collector, spark):
            child.terminate()
        printed = spark.communicate(timeout=TIMEOUT_S)[0]
        print(f"\nThe last report of the pipeline:\n{printed[printed.rfind('TOPIC') :]}", end="")
        expect("Made with Spark", (report / "report.html").read_text())
        expect(cat.peer_id, ann.run("trace", "sql", QUERY, str(report), timeout_s=TIMEOUT_S))
        average_readings(ann, {bob: (20, 23), cat: (17, 18)})
    print(f"\nThe demo is over: everything worked, in {time.monotonic() - started:.0f} s. Open {report}/report.html")


if __name__ == "__main__":
    main(Path(sys.argv[1] if sys.argv[1:] else "build/demo-spark"))
