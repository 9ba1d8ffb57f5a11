"""``events`` and the views against the report's kernels, in a session with ANSI mode and a time zone of its own."""

import re
import shutil
from datetime import date
from pathlib import Path

import numpy as np
import pytest
import trio
import trio.testing

from dep2p.spark_analytics import dataframes
from dep2p.spark_analytics.api import analyze, why
from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.ingest.sample import write_sample
from dep2p.spark_analytics.kernels.partials import bucket_of
from dep2p.spark_analytics.table.retention import expire
from dep2p.testing import Scenario, simulate
from dep2p.testing.simulator.faults import Churn, Partition
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from tests.spark_analytics.app_trace import START_US, write_apps, write_node
from tests.spark_analytics.days_trace import DAY_US, as_of_0_2_0, files_read, write_days
from tests.spark_analytics.edited import read_files, write_files
from tests.spark_analytics.message_fates_setup import _scene

_REFERENCE = (Path(__file__).parents[2] / "docs/reference/traces.md").read_text()
_RATIO = (
    _REFERENCE.partition("```sql\n")[2].partition("```")[0].replace("topic,\n", "topic, count_if(due) AS expected,")
)


@pytest.fixture(scope="module")
def session(spark):
    own = spark.newSession()
    own.conf.set("spark.sql.ansi.enabled", "true")
    own.conf.set("spark.sql.session.timeZone", "Pacific/Auckland")
    return own


def _compacted(traces, place):
    LocalEngine().compact([str(traces)], str(place))
    return place


def _assert_sql_gives_the_topics(session, report):
    rows = session.sql(_RATIO).collect()
    assert len(rows) == len(report.figures["topics"])
    for row in rows:
        (topic,) = (
            one for one in report.figures["topics"] if one["topic"] in (row.topic, f"{row.topic} ({row.realm})")
        )
        assert (row.expected, round(row.ratio, 6)) == (topic["expected"], topic["reliability"])
        for name in ("p50", "p99"):  # the report rounds down to the bucket of its histogram
            assert bucket_of(np.array([round(row[name] * 1000)]))[0] / 1000 == topic["latency_ms"][name]


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """Loss, churn, a partition, apps, a clock that steps, a file that is there twice, and a line that is no event."""
    base = tmp_path_factory.mktemp("views")
    faults = {"partition": Partition(2, 6, 0.3), "churn": Churn(0.1, 0.1, 3.0)}
    simulate(Scenario(nodes=12, messages=30, degree=6, loss=0.05, **faults), trace_dir=base / "made")
    write_apps(base / "made", 1)
    write_sample(base / "made")
    files = read_files(base / "made")
    name = max(files, key=lambda name: sum(event["kind"] == "duplicate" for event in files[name]))
    for event in files[name][len(files[name]) // 2 :]:
        event["t"] += 5_000_000
    write_files(base / "traces", files | {f"copy-{name}": [*files[name][:99], {"kind": "odd"}]})
    report = analyze(base / "traces", silver=str(base / "table"))
    assert report.figures["clocks_corrected"] and any(topic["missing_deliveries"] for topic in report.figures["topics"])
    return base / "table", report


@pytest.mark.long
def test_the_query_of_the_howto_gives_the_hops_of_the_report(session, mixed):
    table, report = mixed
    dataframes.create_views(session, table)
    page = (Path(__file__).parents[2] / "docs/howto/traces.md").read_text()
    rows = session.sql(page.partition("```sql\n")[2].partition("```")[0]).collect()
    wanted = report.tables["hops"].query("1 <= hops <= 3").set_index(["topic", "hops"])["deliveries"].to_dict()
    assert {(row.topic, row.hops): row.deliveries for row in rows if row.hops} == wanted
    assert {hops for _, hops in wanted} == {1, 2, 3}


@pytest.mark.long
def test_plain_sql_gives_the_figures_of_the_report(session, mixed):
    table, report = mixed
    dataframes.create_views(session, table)
    _assert_sql_gives_the_topics(session, report)
    assert session.sql("SELECT count(*), count(kind) FROM events").first() == (report.figures["events"],) * 2

    links = "SELECT node, topic, peer, unix_micros(start_time), unix_micros(end_time), ended_by IS NULL FROM mesh_links"
    wanted = report.tables["mesh_sessions"][["node", "topic", "peer", "begin", "end", "open"]]
    assert sorted(map(tuple, session.sql(links).collect())) == sorted(wanted.itertuples(index=False, name=None))

    asked = session.sql("SELECT name, side, outcome, count(*) FROM requests GROUP BY ALL").collect()
    wanted = report.tables["requests"].groupby(["name", "side", "outcome"])["requests"].sum()
    assert {row[:3]: row[3] for row in asked} == wanted.to_dict()

    queued = session.table("queue_messages").where("channel IS NOT NULL").collect()
    assert len(report.tables["queues"]) > 3
    for channel in report.tables["queues"].itertuples():
        key = channel.queue, channel.channel, channel.broker
        rows = [row for row in queued if (row.queue, row.channel, row.node) == key]
        assert (len(rows), sum(row.attempts for row in rows)) == (channel.messages, channel.hand_outs)
        assert sum(row.state == "finished" for row in rows) == channel.finished
        assert sum(row.timeouts for row in rows) == channel.timeouts
    for what, times in report.tables["queue_times"].groupby("what"):
        ours = np.array([round(row[f"{what}_ms"] * 1000) for row in queued if row[f"{what}_ms"] is not None])
        assert sorted(bucket_of(ours)) == sorted(np.repeat(times["time_us"], times["messages"]))


@pytest.mark.long
def test_realms_patterns_slow_subscribers_names_and_printed_ids(session, tmp_path):
    scene = trio.run(_scene, tmp_path / "traces", clock=trio.testing.MockClock(autojump_threshold=0))
    report = analyze(tmp_path / "traces", silver=str(tmp_path / "table"))
    dataframes.create_views(session, tmp_path / "table")
    _assert_sql_gives_the_topics(session, report)
    rows = session.sql("SELECT DISTINCT kind, realm, node_name, message_id FROM events").collect()
    dropped = [row for row in rows if row.kind == "discard"]
    assert {(row.realm, row.node_name) for row in dropped} == {("blue", "<bob>")}
    assert {row.message_id for row in dropped} == set(scene["ids"]["blue", "chat"])
    assert {row.message_id for row in rows if row.kind == "delivery"} == {scene["receipt"]}
    assert why(dropped[0].message_id, tmp_path / "table").topic == "chat (blue)"


@pytest.mark.long
def test_a_filter_on_the_date_reads_few_files_and_follows_messages_past_midnight(session, tmp_path):
    table = _compacted(write_days(tmp_path / "traces", 7, cat_ahead_us=-2_000_000), tmp_path / "table")
    day = dataframes.events(session, table).where("date = '2020-01-04'")
    assert {row.date for row in day.collect()} == {date(2020, 1, 4)}
    assert files_read(day) == len(list(table.glob("*/date=2020-01-04/*")))
    day = dataframes.deliveries(session, table).where("date = '2020-01-04'").select("node_name", "latency_ms")
    assert sorted(map(tuple, day.collect()), key=str) == [("bob", 5.0), ("bob", 5.0), ("cat", 9.0), ("cat", None)]
    assert files_read(day) == len(list(table.glob("part=messages/date=2020-01-0[345]/*")))


@pytest.mark.long
def test_a_backlog_that_arrives_on_the_next_day_counts_for_the_date_of_its_publish(session, tmp_path):
    left_us, noon_us, back_us = (START_US + DAY_US * quarters // 4 for quarters in (1, 2, 6))
    site = [
        schema.AddPeerEvent(V, "site", 0, START_US, "hub"),
        schema.RemovePeerEvent(V, "site", 0, left_us, "hub"),
        schema.PublishEvent(V, "site", 0, noon_us, b"m", "chat"),
        schema.AddPeerEvent(V, "site", 0, back_us, "hub"),
        schema.ClockEvent(V, "site", 0, back_us, "hub", 0, 10),
    ]
    hub = [
        schema.JoinEvent(V, "hub", 0, START_US, "chat"),
        schema.DeliverEvent(V, "hub", 0, back_us, b"m", "chat", "site"),
    ]
    write_node(tmp_path / "traces", "site", site)
    write_node(tmp_path / "traces", "hub", hub)
    rows = dataframes.deliveries(session, _compacted(tmp_path / "traces", tmp_path / "table"))
    day = rows.where("date = '2020-01-01'").select("due", "delivered", "latency_ms")
    assert (list(map(tuple, day.collect())), rows.count()) == ([(True, True, DAY_US / 1000)], 1)


@pytest.mark.long
def test_a_clock_that_is_days_off_loses_no_delivery(session, tmp_path):
    table = _compacted(write_days(tmp_path / "traces", 3, cat_ahead_us=-400 * DAY_US), tmp_path / "table")
    day = dataframes.deliveries(session, table).where("date = '2020-01-02'").select("node_name", "latency_ms")
    assert sorted(map(tuple, day.collect()), key=str) == [("bob", 5.0), ("bob", 5.0), ("cat", 9.0), ("cat", None)]


@pytest.mark.long
def test_batches_of_two_releases_are_one_table_also_behind_a_url(session, tmp_path):
    out = tmp_path / "a [b] %20"
    as_of_0_2_0(_compacted(write_days(tmp_path / "old", 2), out / "silver/batch=0"))
    _compacted(write_days(tmp_path / "new", 2, first_day=2), out / "silver/batch=1")
    (out / "silver/batch=2").mkdir()

    def delivered(path):
        return dict(dataframes.events(session, path).where("kind = 'deliver'").groupBy("date").count().collect())

    wanted = {date(2020, 1, 1): 2, date(2020, 1, 2): 5, date(2020, 1, 3): 2, date(2020, 1, 4): 5}
    assert delivered(out) == wanted
    assert delivered(Path(shutil.move(out, tmp_path / "plain")).as_uri()) == wanted


@pytest.mark.long
def test_a_query_for_one_day_behind_a_url_opens_no_other_day(session, spark_engine, tmp_path):
    table = tmp_path / "table"
    analyze(write_days(tmp_path / "traces", 3), engine=spark_engine, silver=table.as_uri())
    for path in table.glob("part=*/date=2020-01-0[13]/*.parquet"):
        path.write_bytes(b"not Parquet" * 100)
    day = dataframes.events(session, table.as_uri()).where("date = '2020-01-02'")
    assert dict(day.groupBy("node_name").count().collect()) == {"ann": 8, "bob": 2, "cat": 1}


def test_a_stream_has_each_event_once_across_restarts_and_retention(session, tmp_path):
    seen = []

    def read_new():
        stream = dataframes.events(session, tmp_path / "out", streaming=True)
        assert stream.dtypes == dataframes.events(session, tmp_path / "out").dtypes
        sink = stream.select("node_name", "run", "seq").writeStream.foreachBatch(
            lambda rows, _: seen.extend(rows.collect())
        )
        sink.option("checkpointLocation", str(tmp_path / "checkpoint")).trigger(
            availableNow=True
        ).start().awaitTermination()

    first, second = write_days(tmp_path / "one", 4), write_days(tmp_path / "two", 1, first_day=4)
    _compacted(first, tmp_path / "out/silver/batch=0")
    read_new()
    _compacted(second, tmp_path / "out/silver/batch=1")
    assert expire(str(tmp_path / "out"), 2)
    read_new()
    assert len(seen) == len(set(seen)) == sum(map(len, (read_files(first) | read_files(second)).values()))
    assert {row.node_name for row in seen} == {"ann", "bob", "cat"}


def test_an_empty_table_has_no_rows_and_other_places_are_refused(session, tmp_path):
    assert dataframes.requests(session, tmp_path).collect() == []
    with pytest.raises(dataframes.InputError, match="no such directory"):
        dataframes.events(session, tmp_path / "none")
    with pytest.raises(dataframes.InputError, match="holds trace files, not a table"):
        dataframes.events(session, write_days(tmp_path, 1))


def test_the_reference_names_every_column(session, tmp_path):
    dataframes.create_views(session, tmp_path)
    for name in ("events", "deliveries", "mesh_links", "requests", "queue_messages"):
        section = _REFERENCE.partition(f"# `{name}`\n")[2].partition("\n#")[0]
        documented = re.findall(r"`(\w+)`", "".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE)))
        assert sorted(documented) == sorted(session.table(name).columns)
