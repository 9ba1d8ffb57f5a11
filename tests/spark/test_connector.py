"""Queues as a source and a sink, against a real daemon. Only the tests that take ``spark`` need the JVM."""

import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest

import dep2p.spark
from bench.__main__ import main as bench
from bench.harness.servers import free_port
from dep2p import Realm
from dep2p.api.control.errors import DaemonUnreachableError
from dep2p.errors import AccessDeniedError, ConfigError, MessageTooLargeError, QueueMessageNotFoundError
from dep2p.spark import publishing
from dep2p.spark.batches import record_batches, task_batches
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import BatchReadOptions, StreamReadOptions, WriteOptions, parse_options
from dep2p.spark.planning import batch_tasks
from dep2p.spark.publishing import sink_row
from dep2p.spark.sink import HandedRows, SinkTask, commit_tasks, write_task
from dep2p.spark.stream import INITIAL_OFFSET, QueueStream
from dep2p.sync import Client
from tests.cli.conftest import cli, home
from tests.daemon.processes import DaemonProcess
from tests.docs.howto.pages import HowtoReader

__all__ = ["cli", "home"]

pytestmark = pytest.mark.real
needs_limits = pytest.mark.skipif(not find_spec("pyspark.sql.streaming.datasource"), reason="needs Spark 4.2")


class Hub:
    def __init__(self, stack):
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))) / "hub"
        self.way = {"dataDir": str(self.folder), "realm": "team"}
        self.tcp = f"127.0.0.1:{free_port()}"
        self.tls = f"127.0.0.1:{free_port()}"
        self.start()
        self.client.join_realm(Realm.generate("team"))

    def start(self):
        ports = f"--set=control.tcp={self.tcp}", f"--set=control.tls={self.tls}"
        self.daemon = DaemonProcess(self.folder, "--set=sealed.topics=secret.>", *ports)
        self.stack.callback(self.daemon.close)
        self.daemon.wait_ready()
        self.client = self.stack.enter_context(Client(data_dir=self.folder))
        self.queues = self.client.queues.of("team")

    def restart(self, meanwhile=lambda: None):
        self.daemon.close()
        meanwhile()
        self.start()

    def over_tcp(self, token):
        return {"tcp": self.tcp, "token": token, "realm": "team"}

    def options(self, kind, queue, **more):
        return parse_options(
            kind, {**(self.over_tcp(more["token"]) if "token" in more else self.way), "queue": queue, **more}
        )

    def stream(self, queue, **more):
        stream = QueueStream(self.options(StreamReadOptions, queue, **more))
        self.stack.callback(stream.close)
        return stream

    def read(self, queue, **more):
        options = self.options(BatchReadOptions, queue, **more)
        return rows_of(options, batch_tasks(options), task_batches)

    def put(self, queue, numbers, **options):
        self.queues.publish_many(queue, [b"%d" % each for each in numbers], **options)

    def until_kept(self, queue, count):
        while self.queues.info(queue).kept != count:
            time.sleep(0.01)


@pytest.fixture(scope="module")
def hub():
    with ExitStack() as stack:
        yield Hub(stack)


@pytest.fixture
def registered(spark):
    pytest.importorskip("pyspark.sql.datasource")
    dep2p.spark.register(spark)
    return spark


def rows_of(options, slices, read=record_batches):
    return [row for each in slices for batch in read(options, each) for row in batch.to_pylist()]


def publish_rows(options, query_id, batch_id, rows):
    commit_tasks(options, query_id, [HandedRows(query_id, batch_id, rows)])


def write(options, pairs, number=0, has_order=False):
    cells = ((str(value), key, None, None, key) for key, value in pairs)
    return write_task(options, SinkTask("query", 3, number, has_order), cells)


@contextmanager
def dying_after(chunks):
    publish, calls = publishing._publish, []

    def publish_and_die(*arguments):
        calls.append(publish(*arguments))
        if len(calls) == chunks:
            raise InterruptedError
        return calls[-1]

    with pytest.MonkeyPatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr(publishing, "_publish", publish_and_die)
        yield


def numbers(rows):
    return [int(row["value"]) for row in rows]


def step(stream, start, rows_max=None):
    end = json.loads(json.dumps(stream.next_offset(start, rows_max)))
    return end, numbers(rows_of(stream.options, stream.slices(start, end)))


def test_every_batch_is_bounded_and_repeatable_also_after_a_restart_and_an_expansion(hub):
    hub.queues.create("bounded", {"partitions": 3})
    for key in range(10):
        hub.put("bounded", range(10 * key, 10 * key + 10), key=str(key))
    start, seen = INITIAL_OFFSET, []
    for batch in range(20):
        end, got = step(hub.stream("bounded", startingOffsets="earliest"), start, 7)
        if batch == 3:
            hub.queues.expand("bounded", 5)
            for each in range(100, 140):
                hub.put("bounded", [each], key=str(each))
        again = hub.stream("bounded", minPartitions=5)
        assert len(got) == 7 and numbers(rows_of(again.options, again.slices(start, end))) == got
        start, seen = end, seen + got
    assert sorted(seen) == list(range(140)) and step(again, start) == (start, [])


def test_a_stream_starts_at_the_end_and_available_now_leaves_later_messages(hub):
    hub.queues.create("ends")
    hub.put("ends", [0])
    stream, before_4_2 = hub.stream("ends"), hub.stream("ends")
    start, got = step(stream, INITIAL_OFFSET)
    assert got == [] and before_4_2.last_offset() == start
    hub.put("ends", [1])
    stream.end_here()
    hub.put("ends", [2])
    end, got = step(stream, start)
    assert got == [1] and step(stream, end) == (end, [])
    assert numbers(rows_of(stream.options, hub.stream("ends").slices(INITIAL_OFFSET, before_4_2.last_offset()))) == [
        1,
        2,
    ]


def test_a_batch_read_lies_between_offsets_or_times(hub):
    hub.queues.create("between")
    assert hub.read("between") == []
    hub.put("between", range(5))
    rows = hub.read("between")
    low, high = (json.dumps({"between": {"0": rows[each]["offset"]}}) for each in (1, 3))
    assert numbers(hub.read("between", startingOffsets=low, endingOffsets=high)) == [1, 2]
    later_ms = int(rows[0]["timestamp"].timestamp() * 1000) + 2
    assert (hub.read("between", endingTimestamp=later_ms), hub.read("between", startingTimestamp=later_ms)) == (
        rows,
        [],
    )
    with pytest.raises(ConfigError, match="ends before"):
        hub.read("between", startingOffsets=high, endingOffsets=low)
    with pytest.raises(ConfigError, match="has 0 to 0"):
        hub.read("between", startingOffsets='{"between": {"1": 1}}')
    with pytest.raises(QueueMessageNotFoundError, match="beyond its end"):
        hub.read("between", startingOffsets=json.dumps({"between": {"0": 2**50}}))


@pytest.mark.parametrize("cause", ["removed", "created again"])
def test_a_loss_fails_the_plan_the_replay_and_the_task_unless_it_is_accepted(hub, cause, caplog):
    name = cause.split()[0]
    hub.queues.create(name)
    stream = hub.stream(name)
    start, _ = step(stream, INITIAL_OFFSET)
    hub.put(name, [1, 2])
    end, _ = step(stream, start)
    slices = stream.slices(start, end)
    if cause == "removed":
        hub.queues.empty_all(name)
        assert rows_of(hub.options(BatchReadOptions, name), slices) == [], "a batch from earliest reads what remains"
    else:
        hub.queues.delete(name)
        hub.queues.create(name)
    hub.put(name, [3, 4])
    for call in (lambda: stream.next_offset(start, None), lambda: stream.slices(start, end)):
        with pytest.raises(QueueMessageNotFoundError, match=f"{cause}.*failOnDataLoss"):
            call()
    with pytest.raises(QueueMessageNotFoundError, match="2 messages"):
        rows_of(stream.options, slices)
    lenient = hub.stream(name, failOnDataLoss=False)
    assert lenient.slices(start, end) == [] and step(lenient, end)[1] == [3, 4] and cause in caplog.text


def test_skipped_offsets_are_no_loss_but_a_removal_before_a_crash_and_a_restore_are(hub):
    hub.queues.create("aging", {"capture": "aging", "retention_items": 2})
    stream, backup = hub.stream("aging"), hub.folder.with_name("backup")
    behind, _ = step(stream, INITIAL_OFFSET)
    hub.put("aging", [1, 2])
    caught_up, _ = step(stream, behind)
    hub.restart(lambda: shutil.copytree(hub.folder, backup, ignore=shutil.ignore_patterns("*.sock")))
    hub.put("aging", [3, 4])
    hub.until_kept("aging", 2)
    hub.queues.set_retention("aging", retention_items=9)
    hub.restart()
    end, got = step(stream, caught_up, 2)
    assert got == [3, 4]
    last_read = caught_up["marks"][0]["offset"]
    assert numbers(hub.read("aging", startingOffsets=json.dumps({"aging": {"0": last_read + 1}}))) == [3, 4]
    with pytest.raises(QueueMessageNotFoundError, match="retention"):
        hub.read("aging", startingOffsets=json.dumps({"aging": {"0": last_read}}))
    with pytest.raises(QueueMessageNotFoundError, match="retention"):
        step(stream, behind)
    hub.restart(lambda: (shutil.rmtree(hub.folder), backup.rename(hub.folder)))
    hub.put("aging", [5])
    with pytest.raises(QueueMessageNotFoundError, match="restored"):
        step(stream, end)
    assert step(hub.stream("aging", failOnDataLoss=False), end)[1] == [5]


def test_a_sealed_topic_is_read_with_its_sender_and_headers_by_tokens_that_may_subscribe(hub):
    hub.queues.create("secrets", {"capture": "secret.>"})
    hub.client.publish("secret.a", b"1", headers={"unit": "°C", "floor": 3})
    hub.until_kept("secrets", 1)
    hub.put("secrets", [2])
    allowed = hub.client.admin.create_token("allowed", ["queue-consume:>", "subscribe:secret.>"]).secret
    captured, put = hub.read("secrets", token=allowed, includeHeaders=True)
    assert (captured["topic"], captured["value"], captured["sender"]) == ("secret.a", b"1", hub.client.status().peer_id)
    assert {each["key"]: each["value"] for each in captured["headers"]} == {"unit": "°C".encode(), "floor": b"3"}
    assert (put["topic"], put["key"], put["sender"], put["headers"]) == ("secrets", None, None, [])
    with pytest.raises(AccessDeniedError, match="subscribe"):
        hub.read("secrets", token=hub.client.admin.create_token("refused", ["queue-consume:>"]).secret)


def test_last_values_are_read_only_if_losses_are_accepted(hub):
    hub.queues.create("last", {"capture": "last.>", "capture_last": True})
    hub.client.publish("last.a", b"1")
    hub.until_kept("last", 1)
    with pytest.raises(ConfigError, match="--last-only"):
        hub.read("last")
    assert numbers(hub.read("last", failOnDataLoss="FALSE")) == [1]


@pytest.mark.parametrize("nodes", [[], ["self"]], ids=["plain", "distributed"])
@pytest.mark.long_except("plain")
def test_a_batch_that_is_cut_off_and_comes_in_another_order_is_published_once(hub, nodes, monkeypatch):
    name = f"sink{len(nodes)}"
    hub.queues.create(name, {"partitions": 2}, nodes=nodes)
    options = hub.options(WriteOptions, name)
    rows = [sink_row(str(each // 2), f"k{each // 2 % 9}", None, each // 2) for each in range(200)]

    with monkeypatch.context() as patch, dying_after(70):  # more publishes than a queue remembers
        patch.setattr(publishing, "_CHUNK_ROWS", 2)
        publish_rows(options, "query", 5, rows)
    hub.restart()
    hub.queues.expand(name, 3)
    for seed in range(2):
        publish_rows(options, "query", 5, random.Random(seed).sample(rows, len(rows)))
    stored = hub.read(name)
    assert sorted(numbers(stored)) == sorted(2 * list(range(100)))
    assert numbers(row for row in stored if row["key"] == b"k0") == sorted(2 * list(range(0, 100, 9)))
    with pytest.raises(ConfigError, match="already has batch 5"):
        publish_rows(options, "query", 4, rows)
    with pytest.raises(MessageTooLargeError):
        publish_rows(options, "query", 6, [*rows, sink_row(bytes(2**20 + 1), None, None, None)])
    publish_rows(options, "query", 6, rows[:1])
    publish_rows(options, "a new checkpoint", 0, rows[:1])
    assert len(hub.read(name)) == 202


@pytest.mark.parametrize("nodes", [[], ["self"]], ids=["plain", "distributed"])
def test_a_task_that_dies_after_each_chunk_publishes_each_row_once_in_the_order_of_its_key(hub, nodes, monkeypatch):
    hub.queues.create(name := f"task{len(nodes)}", {"partitions": 2}, nodes=nodes)
    monkeypatch.setattr(publishing, "_CHUNK_ROWS", 4)
    options = hub.options(WriteOptions, name)
    long = [("valve", each) for each in range(99, 89, -1)]
    shuffled = [(f"k{each // 3}" if each < 18 else None, each) for each in range(27)]
    while len(hub.read(name)) < 37:
        random.Random(1).shuffle(shuffled)
        with dying_after(1):
            write(options, shuffled[:9] + long + shuffled[9:])
    assert write(options, long[::-1] + shuffled) is None, "a finished task may come again in any order"
    stored = hub.read(name)
    assert sorted(numbers(stored)) == [*range(27), *range(90, 100)]
    assert numbers(row for row in stored if row["key"] == b"valve") == list(range(99, 89, -1))


def test_a_task_that_cannot_tell_which_rows_are_published_says_so(hub, monkeypatch):
    hub.queues.create("unsure")
    monkeypatch.setattr(publishing, "_CHUNK_ROWS", 2)
    options, rows = hub.options(WriteOptions, "unsure"), [("a", each) for each in range(5)]
    with dying_after(1):
        write(options, rows)
    for other in (rows[::-1], [("b", value) for _, value in rows]):
        with pytest.raises(ConfigError, match="other keys or another order"):
            write(options, other)


def test_the_driver_finishes_a_batch_that_it_has_begun_and_serves_tasks_beyond_the_producers(hub, monkeypatch):
    monkeypatch.setattr(publishing, "_CHUNK_ROWS", 2)
    rows = [("a", each) for each in (3, 1, 2)]
    begun, many = (hub.options(WriteOptions, hub.queues.create(name).name) for name in ("begun", "many"))
    with dying_after(1):
        commit_tasks(begun, "query", [write(begun, rows, has_order=True)])
    for _ in range(2):
        commit_tasks(begun, "query", [write(begun, rows)])
        commit_tasks(many, "query", [write(many, rows, number=512)])
    assert (numbers(hub.read("begun")), numbers(hub.read("many"))) == ([1, 2, 3], [3, 1, 2])


def test_rows_go_to_topics_and_become_their_values(hub):
    rows = [("out.a", 2), ("out.b", 3), ("out.a", 1)]
    write(hub.options(WriteOptions, None, topic="nobody.listens"), rows)
    write(hub.options(WriteOptions, None, topicColumn="topic", retain=True), rows)
    assert {each.topic: each.body for each in hub.client.retained("out.>")} == {"out.a": b"1", "out.b": b"3"}
    with hub.client.subscribe("results") as messages:
        write(hub.options(WriteOptions, None, topic="results"), rows)
        assert [int(next(messages).body) for _ in rows] == [2, 3, 1]


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"topic": "t"}, "only one"),
        ({"retain": True}, "for topics"),
        ({"txnAppId": "a"}, "both"),
        ({"txnVersion": -1}, "from 0"),
    ],
)
def test_options_of_a_write_that_do_not_go_together_are_refused(given, words):
    with pytest.raises(ConfigError, match=words):
        parse_options(WriteOptions, {"queue": "q", **given})


@pytest.mark.parametrize("first", [0, 9])
def test_a_view_that_was_planned_once_shows_what_the_queue_stores_at_each_query(hub, first):
    hub.queues.create(name := f"view{first}", {"partitions": 2})
    for each in range(first):
        hub.put(name, [each])
    tasks = batch_tasks(options := hub.options(BatchReadOptions, name, minPartitions=5))
    assert sorted(numbers(rows_of(options, tasks, task_batches))) == list(range(first))
    hub.queues.empty_all(name)
    hub.queues.expand(name, 4)
    for each in range(20):
        hub.put(name, [each], key=str(each))
    assert sorted(numbers(rows_of(options, tasks, task_batches))) == list(range(20))


@pytest.mark.parametrize("nodes", [[], ["self"]], ids=["plain", "distributed"])
def test_a_queue_shows_the_lag_of_a_named_job_whose_checkpoint_overrides_its_start(hub, nodes):
    hub.queues.create(name := f"lag{len(nodes)}", {"partitions": 2}, nodes=nodes)
    for each in range(10):
        hub.put(name, [each], key=str(each))
    end, _ = step(hub.stream(name, startingOffsets="earliest"), INITIAL_OFFSET, 3)
    again = hub.stream(name, groupId="job", startingOffsets=json.dumps({name: {"0": 2**50}}))
    assert len(step(again, end)[1]) == len(rows_of(again.options, again.slices(end, again.last_offset()))) == 7
    assert [(each.name, each.lag) for each in hub.queues.info(name).readers] == [("job", 7)]
    with pytest.raises(ConfigError, match="has 0 to 1"):
        again.slices(INITIAL_OFFSET, again.last_offset())


@pytest.mark.parametrize("again", [[1, 2, 5, 6], [1]], ids=["more", "fewer"])
def test_a_batch_that_comes_again_with_other_rows_loses_none(hub, again, caplog):
    hub.queues.create(name := f"changed{len(again)}")

    def write(batch_id, values, **more):
        rows = [sink_row(str(each), None, None, None) for each in values]
        publish_rows(hub.options(WriteOptions, name, **more), "query", batch_id, rows)

    write(0, [5, 6])
    with pytest.raises(ConfigError, match=r"another number of rows.*failOnDataLoss"):
        write(0, again)
    for _ in range(2):
        write(0, again, failOnDataLoss=False)
    write(1, [7])
    assert numbers(hub.read(name)) == [5, 6, *again, 7] and "may repeat" in caplog.text


@pytest.mark.parametrize(
    ("key", "headers", "words"),
    [("", [("a", None)], "is null"), ("", [("a", "1"), ("a", "2")], "twice"), ("k" * 20_000, None, "at most")],
    ids=["null", "repeated", "long key"],
)
def test_a_row_that_no_queue_takes_fails_in_its_task_before_anything_is_published(key, headers, words):
    with pytest.raises((ValueError, MessageTooLargeError), match=words):
        sink_row("1", key, headers, None)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"queue": None}, "queue is missing"),
        ({"subscribe": "a"}, "use queue"),
        ({"startingOffset": "earliest"}, "use startingOffsets"),
        ({"endingTimestamp": "5"}, "a streaming read has no option"),
        ({"tokn": "hunter2"}, "use token"),
        ({"maxOffsetsPerTrigger": "0"}, "above 0"),
        ({"failOnDataLoss": "no"}, "true or false"),
        ({"startingTimestamp": "2026-01-01"}, "milliseconds"),
        ({"startingOffsets": '{"other": {"0": 1}}'}, "earliest, latest"),
        ({"startingOffsets": "latest", "startingTimestamp": 1}, "contradict"),
        ({"startingTimestamp": 1_798_375_793}, "looks like seconds"),
        ({"startingOffsets": {"q": {"0": 1}}}, "as JSON text"),
        ({"startingOffsetsByTimestamp": "{}"}, "use startingTimestamp"),
        ({"minOffsetsPerTrigger": 5}, "processingTime"),
        ({"kafka.group.id": "job"}, "use groupId"),
        ({"groupId": "my job"}, "letters, digits"),
        ({"queue": "sensors.>"}, "--capture"),
        ({"queue": "a,b"}, "Name one queue"),
    ],
)
def test_a_wrong_option_is_named_with_its_remedy(given, words):
    with pytest.raises(ConfigError, match=words) as refused:
        QueueStream(parse_options(StreamReadOptions, {"queue": "q", "token": "hunter2", **given}))
    assert "hunter2" not in str(refused.value) + repr(StreamReadOptions(queue="q", token="hunter2"))


def test_a_wrong_address_fails_without_retries(hub):
    with pytest.raises(DaemonUnreachableError):
        hub.read("q", dataDir=hub.folder.parent, retryTimeoutMs=10**9)


def test_a_tls_port_without_a_fingerprint_fails_a_read_without_retries(hub):
    with pytest.raises(DaemonUnreachableError, match="fingerprint or caFile"):
        hub.read("q", tcp=hub.tls, token="x" * 32, retryTimeoutMs=10**9)


def test_a_write_logs_once_why_it_retries(hub, monkeypatch, caplog):
    pauses = iter(range(3))
    monkeypatch.setattr(QueueConnection, "pause", lambda *_: next(pauses))
    with pytest.raises(StopIteration):
        publish_rows(hub.options(WriteOptions, "q", tcp=hub.tls, token="x" * 32), "query", 0, [])
    (line,) = (each.getMessage() for each in caplog.records if each.name == "dep2p.spark")
    assert "retrying a call to the queue 'q'" in line and "fingerprint or caFile" in line


@needs_limits
@pytest.mark.long
@pytest.mark.parametrize("reuse", ["", "1"])
def test_only_a_reused_worker_leaves_its_modules_out_of_garbage_collection(reuse, monkeypatch):
    monkeypatch.setenv("SPARK_REUSE_WORKER", reuse)
    code = "import gc, dep2p.spark.data_source; print(gc.get_freeze_count() > len(gc.get_objects()))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=100).strip() == str(bool(reuse))


def test_spark_3_is_pointed_to_the_batch_read():
    with pytest.raises(ConfigError, match=r"Spark 3\.5\.0.*dep2p\.spark\.read"):
        dep2p.spark.register(SimpleNamespace(version="3.5.0"))


@needs_limits
def test_spark_copies_a_queue_once_although_it_replays_a_batch_and_shows_no_token(hub, registered, tmp_path, capsys):
    for name in ("from", "to"):
        hub.queues.create(name)
    token = hub.client.admin.create_token("copy", ["queue-consume:from", "queue-publish:to"]).secret
    way = hub.over_tcp(token)

    def copy(start):
        source = registered.readStream.format("dep2p").options(startingOffsets=start, maxOffsetsPerTrigger=4)
        rows = source.load(queue="from", includeHeaders=True, groupId="copy", **way)
        writer = rows.writeStream.format("dep2p").queryName("copy").trigger(availableNow=True)
        query = writer.start(queue="to", checkpointLocation=str(tmp_path), **way)
        query.awaitTermination()
        rows.explain(True)
        query.explain(True)
        assert token not in capsys.readouterr().out + str(query.recentProgress)
        assert "from" in query.lastProgress["sources"][0]["latestOffset"]
        assert [each.lag for each in hub.queues.info("from").readers] == [0]
        return [each["numInputRows"] for each in query.recentProgress]

    hub.put("from", range(3), key="k", headers={"unit": "°C"})
    assert copy("earliest") == [3]
    for path in (tmp_path / "commits").iterdir():
        path.unlink()
    hub.put("from", range(3, 8), key="k")
    assert copy('{"from": {"7": 1}}') == [3, 4, 1], "the checkpoint overrides the option"
    stored = hub.queues.peek("to", count=99)
    assert [int(each.body) for each in stored] == list(range(8))
    assert (stored[0].key, stored[0].headers) == ("k", {"unit": "°C"})
    assert not any(token.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


@pytest.mark.long
def test_spark_writes_and_reads_a_batch(hub, registered, capsys):
    hub.queues.create("batch")
    token = hub.client.admin.create_token("batch", ["queue-consume:batch", "queue-publish:batch"]).secret
    way = {**hub.over_tcp(token), "queue": "batch"}
    assert registered.read.format("dep2p").load(**way).collect() == []
    for column, words in (("id", "no column value"), ("id AS value", "cast it to string")):
        with pytest.raises(Exception, match=words):
            registered.range(1).selectExpr(column).write.format("dep2p").mode("append").save(**way)
    writer = registered.range(5).selectExpr("string(id) AS value").write.format("dep2p").mode("append")
    for _ in range(2):
        writer.save(txnAppId="job", txnVersion=0, **way)
    frame = registered.read.format("dep2p").load(minPartitions=2, **way)
    frame.explain(True)
    rows = frame.collect()
    assert sorted(numbers(rows)) == list(range(5)) and token not in capsys.readouterr().out
    assert dep2p.spark.read(registered, **way).collect() == rows
    hub.put("batch", [5])
    assert frame.count() == 6


@needs_limits
@pytest.mark.long
def test_foreach_batch_writes_a_replayed_batch_once_and_sets_retained_values(hub, registered, tmp_path):
    for name in ("each", "once"):
        hub.queues.create(name)
    hub.put("each", [3, 1, 2], key="valves.a")

    def save(rows, batch_id):
        ordered = rows.repartition(2, "key").sortWithinPartitions("offset").selectExpr("string(key) AS key", "value")
        for target in (
            {"queue": "once", "txnAppId": "a", "txnVersion": batch_id},
            {"topicColumn": "key", "retain": True},
        ):
            ordered.write.format("dep2p").mode("append").save(**target, **hub.way)

    for _ in range(2):
        source = registered.readStream.format("dep2p").load(queue="each", startingOffsets="earliest", **hub.way)
        writer = source.writeStream.foreachBatch(save).trigger(availableNow=True)
        writer.start(checkpointLocation=str(tmp_path)).awaitTermination()
        shutil.rmtree(tmp_path / "commits")
    assert numbers(hub.read("once")) == [3, 1, 2]
    assert [each.body for each in hub.client.retained("valves.>")] == [b"2"]


@pytest.mark.long
def test_the_example_of_the_howto_survives_a_wrong_clock_and_a_move_to_another_log(
    hub, registered, cli, tmp_path, monkeypatch
):
    page = (Path(__file__).parents[2] / "docs/howto/spark.md").read_text()
    code = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0].replace("checkpoints/", f"{tmp_path}/")
    monkeypatch.setenv("DEP2P_DATA_DIR", str(hub.folder))
    monkeypatch.chdir(tmp_path)
    HowtoReader("spark", cli).finish()

    def averages(readings, **more):
        hub.client.publish("sensors.wrong", {"at": "2126-01-01T00:00:00Z", "celsius": 0})
        for at, celsius in readings:
            hub.client.publish("sensors.a", {"at": f"2026-01-01T00:{at}Z", "celsius": celsius})
        hub.until_kept("readings", 1 + len(readings))
        exec(code.replace('realm="team"', f"**{hub.way | more}"), names := {"spark": registered})
        try:
            names["query"].processAllAvailable()
        finally:
            names["query"].stop()
        return [json.loads(row["value"])["celsius"] for row in hub.read("averages")]

    readings = [("00:00", 20), ("00:01", 23), ("09:00", 0)]
    assert averages(readings) == [21.5]
    hub.queues.delete("readings")
    hub.queues.create("readings", {"capture": "sensors.>"})
    assert averages([("09:01", 6), *readings, ("19:00", 0)], failOnDataLoss=False) == [21.5, 3]


@needs_limits
@pytest.mark.long
@pytest.mark.timeout(900)
def test_readings_count_once_through_kills_on_a_cluster(monkeypatch):
    monkeypatch.setenv("DEP2P_BENCH_CLUSTER", "1")
    assert bench(["spark-readings", "--tiny"]) == 0
