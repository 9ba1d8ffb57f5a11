"""Queues as a source and a sink, against a real daemon. Only the tests that take ``spark`` need the JVM."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import msgpack

import dep2p.spark
from bench.__main__ import main as bench
from dep2p import Realm, SealedNames
from dep2p.client.link.blocking_shell import BlockingLink
from dep2p.client.transport import Transport
from dep2p.control.errors import ControlError, DaemonUnreachableError
from dep2p.control.queues import STAGED_ROWS_MAX, StageInfo, StageRows
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.daemon.api.resources.stages import StageFiles
from dep2p.daemon.backup.directory import state_files
from dep2p.errors import (
    AccessDeniedError,
    ConfigError,
    DeliveryQueueFullError,
    MessageTooLargeError,
    QueueFullError,
    QueueMessageNotFoundError,
    QueueNotFoundError,
    SealedContentError,
    StoreFullError,
)
from dep2p.spark.batches import task_batches
from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import BatchReadOptions, StreamReadOptions, WriteOptions, parse_options
from dep2p.spark.planning import batch_tasks
from dep2p.spark.publishing import SinkBatch, discard_batch
from dep2p.spark.sink import commit_tasks, find_stage, write_task
from dep2p.spark.stream import INITIAL_OFFSET, QueueStream
from dep2p.testing import open_nodes
from tests.cli.conftest import cli, home
from tests.docs.howto.pages import HowtoReader
from tests.spark.connector_setup import numbers, step
from tests.spark.queue_hub import Hub, hub, rows_of

__all__ = ["cli", "home", "hub"]

pytestmark = pytest.mark.real


@pytest.fixture
def registered(spark):
    pytest.importorskip("pyspark.sql.datasource")
    dep2p.spark.register(spark)
    return spark


def batch_of(options, number=3, has_order=False):
    with closing(QueueConnection(options)) as connection:
        return SinkBatch("query", number, find_stage(connection) if options.queue else None, has_order)


def staged(options, batch, *tasks):
    cells = ([(str(value), key, None, value if batch.has_order else None, key) for key, value in t] for t in tasks)
    return [write_task(options, batch, each) for each in cells]


def write(options, *tasks, batch=None):
    commit_tasks(options, staged(options, batch or batch_of(options), *tasks))


def stage_files(hub):
    return list(hub.folder.glob("staged/*"))


def small_queue(hub, name, **more):
    """A write to it fails after each four rows."""
    hub.queues.create(name, {"items_max": 4}, **more)
    return hub.options(WriteOptions, name, retryTimeoutMs=0)


def taken(hub, name):
    rows = hub.read(name)
    hub.queues.empty_all(name)
    return numbers(rows)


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
    stream = hub.stream("ends")
    start, got = step(stream, INITIAL_OFFSET)
    assert got == []
    hub.put("ends", [1])
    stream.end_here()
    hub.put("ends", [2])
    end, got = step(stream, start)
    assert got == [1] and step(stream, end) == (end, [])
    assert step(hub.stream("ends"), end)[1] == [2]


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


@pytest.mark.long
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


@pytest.mark.long_except("True")
@pytest.mark.parametrize("has_order", [False, True])
def test_a_batch_that_is_cut_off_and_comes_again_in_other_tasks_is_published_once(hub, has_order):
    options = small_queue(hub, name := f"cut{has_order}")
    rows = [*(("valve", each) for each in range(99, 92, -1)), ("a", 1), ("a", 1), (None, 2), (None, 3)]
    batch, expected, got = batch_of(options, 3, has_order), sorted(value for _, value in rows), []
    staged(options, batch, rows[:5])  # an attempt that Spark gives up
    while len(got) < len(rows):
        tasks = staged(options, batch, rows[: len(got) + 2], [], rows[len(got) + 2 :])
        assert not any(each.unstaged for each in tasks) and not hub.read(name)
        if not got and not has_order:
            hub.restart()
        try:
            commit_tasks(options, tasks)
        except QueueFullError:
            discard_batch(options, batch)
        got += taken(hub, name)
        random.Random(1).shuffle(rows)
    write(options, rows, batch=batch)
    assert sorted(got) == expected and not hub.read(name) and not stage_files(hub)
    assert [each for each in got if each > 90] == sorted(range(93, 100), reverse=not has_order)
    with pytest.raises(ConfigError, match="already has batch 3"):
        write(options, rows, batch=batch._replace(number=2))
    discard_batch(options, batch._replace(number=2))
    assert not stage_files(hub)


@pytest.mark.long_except("staged")
@pytest.mark.parametrize("way", ["staged", "another daemon", "no daemon", "old daemon"])
def test_a_distributed_queue_gets_each_row_once_whatever_the_tasks_can_reach(hub, way, tmp_path, caplog):
    hub.queues.create(name := way.replace(" ", "-"), {"partitions": 3}, nodes=["self"])
    options, rows = hub.options(WriteOptions, name), [(f"k{each % 9}", each) for each in range(1000, 2500)]
    batch, daemons = batch_of(options), {"another daemon": StageInfo(node="other", bytes_max=9999), "old daemon": None}
    batch = batch._replace(daemon=daemons.get(way, batch.daemon))
    of_task = hub.options(WriteOptions, name, dataDir=tmp_path) if way == "no daemon" else options
    for cut in (700, 5):
        commit_tasks(options, staged(of_task, batch, rows[:cut], rows[cut:]))
    assert sorted(((row["key"].decode(), int(row["value"])) for row in hub.read(name)), key=lambda r: r[0]) == sorted(
        rows
    )
    assert ("pass through the driver" in caplog.text) == (way != "staged")


def test_a_batch_that_the_driver_began_before_an_upgrade_is_finished_in_its_order(hub):
    options, rows = small_queue(hub, "begun"), [("a", each) for each in range(6, 0, -1)]
    with pytest.raises(QueueFullError):
        write(options, rows, batch=SinkBatch("query", 3, None))
    first = taken(hub, "begun")
    write(options, rows)
    assert first + taken(hub, "begun") == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("is_staged", [True, False])
def test_a_batch_waits_for_room_only_after_its_parts_have_filled_the_queue(hub, is_staged, monkeypatch):
    hub.queues.create(name := f"crowded{is_staged}", {"items_max": 4})
    hub.put(name, [0])
    options, waited_at = hub.options(WriteOptions, name), []

    def pause(_connection, _started_s, _error):
        waited_at.append(taken(hub, name))

    monkeypatch.setattr(QueueConnection, "pause", pause)
    batch = batch_of(options) if is_staged else SinkBatch("query", 3, None)
    write(options, [("a", each) for each in range(1, 7)], batch=batch)
    assert (waited_at, taken(hub, name)) == ([[0, 1, 2, 3]], [4, 5, 6])


def test_abandoned_rows_expire_but_those_of_a_begun_batch_stay_and_their_loss_is_reported(hub):
    options, rows = small_queue(hub, "unsure"), [("a", each) for each in range(5)]
    with pytest.raises(QueueFullError):
        write(options, rows)
    (begun,) = stage_files(hub)
    abandoned = staged(options, batch_of(options, 4), rows)
    for file in stage_files(hub):
        os.utime(file, (0, 0))
    hub.restart()
    while len(stage_files(hub)) > 1:
        time.sleep(0.01)
    assert stage_files(hub) == [begun]
    with pytest.raises(QueueMessageNotFoundError, match="0 of 5"):
        commit_tasks(options, abandoned)
    begun.unlink()
    with pytest.raises(ConfigError, match="staged rows were removed"):
        write(options, rows[::-1])


def test_staged_rows_enter_no_backup_and_go_when_their_queue_does_not_exist(hub):
    options, others = hub.options(WriteOptions, "misspelt"), set(stage_files(hub))
    with pytest.raises(QueueNotFoundError):
        write(options, [("a", 1)])
    assert set(stage_files(hub)) == others
    hub.queues.create("misspelt")
    staged(options, batch_of(options), [("a", 1)])
    hub.queues.delete("misspelt")
    (file,) = set(stage_files(hub)) - others
    assert file not in [hub.folder / each for each in state_files(hub.folder)]
    discard_batch(options, batch_of(options))
    assert not file.exists()


async def test_staged_rows_take_at_most_half_of_the_room_on_a_disk(tmp_path, nursery, monkeypatch):
    files = StageFiles(tmp_path, nursery, counts := Counter(), [])
    call = StageRows(stage="s", rows=msgpack.encode([(0, b"", bytes(60_000))]))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100_000))
    await files.add(None, ("one", None, None), call)
    with pytest.raises(StoreFullError, match="smaller batches"):
        await files.add(None, ("two", None, None), call)
    assert [shown_as(f"control_{name}").kind for name in counts] == ["refusals"]


async def test_a_node_without_the_key_stages_no_rows_of_a_sealed_queue(tmp_path, nursery, monkeypatch):
    files, call = StageFiles(tmp_path, nursery, Counter(), []), StageRows(stage="s", rows=msgpack.encode([]))
    async with open_nodes(1, sealed=SealedNames(queues=["pay"])) as (node,):
        queues = node.queues.of()
        monkeypatch.setattr(type(queues._service.sealing._sealer._keys), "sealing_key", lambda *_: None)
        with pytest.raises(SealedContentError):
            await files.add(queues, ("pay", None, None), call)
        assert not os.listdir(tmp_path)
        await files.add(queues, ("plain", None, None), call)


def test_check_shows_a_stalled_batch_until_its_job_finishes_it(hub, cli):
    options, rows, others = small_queue(hub, "stalled"), [("a", each) for each in range(5)], set(stage_files(hub))
    with pytest.raises(QueueFullError):
        write(options, rows)
    (file,) = set(stage_files(hub)) - others
    os.utime(file, (time.time() - 600,) * 2)
    hub.restart()
    while not hub.client.status().problems:
        time.sleep(0.01)
    assert "'stalled' lacks part of a batch" in cli("--data-dir", str(hub.folder), "check").out
    taken(hub, "stalled")
    write(options, rows)
    assert not hub.client.status().problems


def test_a_task_may_have_more_rows_than_one_call(hub):
    write(hub.options(WriteOptions, hub.queues.create("many").name), [("a", n) for n in range(STAGED_ROWS_MAX + 1)])
    assert numbers(hub.read("many")) == list(range(STAGED_ROWS_MAX + 1))


def test_one_batch_goes_to_queues_of_the_same_name_at_two_brokers(hub, request):
    tasks = {}
    hub.client.join_realm(Realm.generate("second"))
    request.addfinalizer(lambda: hub.client.leave_realm("second"))
    for number, realm in enumerate(("team", "second")):
        hub.client.queues.of(realm).create("twin")
        options = hub.options(WriteOptions, "twin", realm=realm)
        tasks[realm] = options, staged(options, batch_of(options), [("a", number)])
    for each in tasks.values():
        commit_tasks(*each)
    assert [numbers(hub.read("twin", realm=realm)) for realm in tasks] == [[0], [1]]


def test_values_from_empty_to_the_largest_are_written_and_a_batch_with_a_larger_one_is_not(hub):
    hub.queues.create("sizes")
    options, most = hub.options(WriteOptions, "sizes"), hub.queues.info("sizes").options.message_bytes_max
    write(options, [], [])
    with pytest.raises(MessageTooLargeError):
        write(options, [("a", ""), ("b", "x" * (most + 1))])
    write(options, [(None, ""), ("k" * 200, "x" * most)])
    assert {row["key"]: len(row["value"]) for row in hub.read("sizes")} == {None: 0, b"k" * 200: most}


@pytest.mark.parametrize("rows", [b"x", b"\x91", b"\x91\x93\x00\xc4\x01x\xc4\x00"])
def test_the_daemon_refuses_malformed_rows(hub, rows):
    hub.queues.create(name := f"malformed{len(rows)}{rows[0]}")
    with (
        closing(QueueConnection(hub.options(WriteOptions, name))) as connection,
        pytest.raises(ControlError, match="rows"),
    ):
        connection.post("stage", StageRows(stage="s", rows=rows), StageInfo)


@pytest.mark.parametrize(("has_order", "last"), [(False, b"2"), (True, b"4")])
def test_the_last_row_of_a_topic_is_retained_whichever_task_ends_last(hub, has_order, last):
    options = hub.options(WriteOptions, None, topic="valve", retain=True)
    second, first = staged(options, batch_of(options, 0, has_order), [("", 3), ("", 2)], [("", 4), ("", 1)])
    commit_tasks(options, [first, second])
    assert [each.body for each in hub.client.retained("valve")] == [last]


@pytest.mark.long
def test_spark_replays_a_batch_from_another_copy_after_its_own_has_died(registered, tmp_path):
    with ExitStack() as stack:
        one = Hub(stack)
        two = Hub(stack, one.realm)
        two.client.connect(one.client.status().listen[0])
        two.queues.create("out")
        for each in (one, two):
            each.queues.create("copy", {"capture": "copy.>"})
            each.queues.create("other", {"capture": "other"})

        def copy(source, values):
            for number in values:  # the other topic leaves more holes in the seqnos than a position keeps
                for topic in ("copy.a", "other"):
                    source.client.publish(topic, b"%d" % number)
            for each in (source, two):
                each.until_kept("copy", values.stop)
            reader = registered.readStream.format("dep2p").options(startingOffsets="earliest", maxOffsetsPerTrigger=100)
            writer = reader.load(queue="copy", **source.way).writeStream.format("dep2p").trigger(availableNow=True)
            writer.start(queue="out", checkpointLocation=str(tmp_path), **two.way).awaitTermination()

        while not one.queues.info("copy").copies:
            time.sleep(0.05)
        copy(one, range(200))
        one.daemon.close()
        for name in ("1", ".1.crc"):
            (tmp_path / "commits" / name).unlink()
        copy(two, range(200, 210))
        assert sorted(numbers(two.read("out"))) == list(range(210))


@pytest.mark.long
def test_a_stream_moves_between_copies_without_loss_or_repeats_also_within_a_batch():
    with ExitStack() as stack:
        one = Hub(stack)
        two = Hub(stack, one.realm)
        for each, own in ((one, [1, 2, 3]), (two, [11, 12])):  # so the two logs get different orders
            each.queues.create("copy", {"capture": "copy.>"})
            for number in own:
                each.client.publish("copy.a", b"%d" % number)
            each.until_kept("copy", len(own))
        start, got = step(one.stream("copy", startingOffsets="earliest"), INITIAL_OFFSET, 1)
        two.client.connect(one.client.status().listen[0])
        for each in (one, two):
            each.until_kept("copy", 5)
        for here, there in ((one, two), (two, one), (one, two), (two, one)):
            end, batch = step(here.stream("copy"), start, 1)
            again = there.stream("copy")
            assert numbers(rows_of(again.options, again.slices(start, end))) == batch
            start, got = end, got + batch
        assert sorted(got) == [1, 2, 3, 11, 12]
        two.daemon.close()
        for number in (4, 5):
            one.client.publish("copy.a", b"%d" % number)
        one.until_kept("copy", 7)
        end, batch = step(stream := one.stream("copy"), start)
        assert batch == [4, 5] and step(stream, end) == (end, [])
        one.queues.set_retention("copy", retention_items=1)
        one.until_kept("copy", 1)
        with pytest.raises(QueueMessageNotFoundError, match="longer retention"):
            step(stream, start)
        one.daemon.close()
        two.start()
        with pytest.raises(QueueMessageNotFoundError, match=r"had 2 messages.*has 0"):
            two.stream("copy").slices(start, end)


@pytest.mark.long_except("local")
@pytest.mark.parametrize("checkpoint", ["local", "remote", "moved-driver"])
def test_a_queue_that_has_lost_finished_batches_is_reported(hub, tmp_path, caplog, monkeypatch, checkpoint):
    pytest.importorskip("pyspark.sql.datasource")
    from dep2p.spark.data_source import _note_dir

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    name, location = hub.queues.create(checkpoint).name, tmp_path if checkpoint == "local" else "hdfs:///job"
    options = hub.options(WriteOptions, name, checkpointLocation=location)
    for number, count in ((0, 0), (1, 1), (1, 1), (2, 0), (3, 1), (4, 0)):
        write(options, [("a", 1)] * count, batch=batch_of(options, number)._replace(note_dir=_note_dir(options)))
    assert not caplog.text
    hub.queues.delete(name)
    hub.queues.create(name)
    if checkpoint != "remote":
        shutil.rmtree(tmp_path / "cache", ignore_errors=True)
    for number in (5, 6):
        write(options, [("a", 1)], batch=batch_of(options, number)._replace(note_dir=_note_dir(options)))
    (warning,) = caplog.messages
    assert ("batches 0 to 4" if checkpoint == "moved-driver" else "all of batch 3") in warning


def test_batches_keep_the_order_of_their_rows_and_mqtts_spelling_beside_unread_topics(hub, caplog):
    hub.queues.create("spelt", {"capture": "v1/0.>"})
    rows = [(f"v1.0/fan {each % 7}" if each % 50 else "unread/fan", each) for each in range(600)]
    token = hub.client.admin.create_token("spelt", ["publish:>"]).secret
    write(options := hub.options(WriteOptions, None, topicColumn="topic", mqttTopics=True, token=token), rows)
    hub.until_kept("spelt", 588)
    read = [(row["topic"], int(row["value"])) for row in hub.read("spelt", mqttTopics=True)]
    assert read == [each for each in rows if each[1] % 50]
    assert caplog.text.count("nobody gets") == 1
    with pytest.raises(ValueError, match="wildcard"):
        write(options, [("v1.0/#", 1)])


def test_a_link_that_breaks_within_a_batch_loses_no_row(hub, monkeypatch):
    calls, start = iter(range(999)), BlockingLink.start

    def breaking(link, *arguments, **named):
        exchange = start(link, *arguments, **named)
        if next(calls) in (5, 25):
            link.on_data(b"")
        return exchange

    hub.queues.create("broken", {"capture": "broken.>"})
    with monkeypatch.context() as patch:
        patch.setattr(BlockingLink, "start", breaking)
        write(hub.options(WriteOptions, None, topic="broken.a"), [("", each) for each in range(20)])
    hub.client.publish_reliably("broken.a", b"20").wait()
    assert numbers(hub.read("broken"))[-21:] == list(range(21))


def test_a_topic_that_must_wait_repeats_no_row_of_another(hub, monkeypatch):
    perform_all = Transport.perform_all

    async def refusing_the_first(transport, ops):
        monkeypatch.setattr(Transport, "perform_all", perform_all)
        return [DeliveryQueueFullError("the outbox is full"), *await perform_all(transport, ops[1:])]

    hub.queues.create("doors", {"capture": "doors.>"})
    monkeypatch.setattr(Transport, "perform_all", refusing_the_first)
    write(hub.options(WriteOptions, None, topicColumn="topic"), [("doors.a", 1), ("doors.b", 2), ("doors.a", 3)])
    hub.client.publish_reliably("doors.a", b"4").wait()
    got = numbers(hub.read("doors"))
    assert got.count(2) == 1 and got[-3:] == [1, 3, 4]


def test_rows_and_retained_values_expire_after_their_time_to_live(hub, cli):
    with hub.client.subscribe("brief.row"):
        write(hub.options(WriteOptions, None, topic="brief.row", ttlMs=1), [("", 1)])
        while "brief.row" not in str(cli("outbox", "ls", "--failed", "--json", "--data-dir", str(hub.folder)).lines):
            time.sleep(0.05)
    write(hub.options(WriteOptions, None, topic="brief.value", retain=True, ttlMs=1), [("", 1)])
    while list(hub.client.retained("brief.value")):
        time.sleep(0.05)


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
        ({"ttlMs": 1}, "for topics"),
        ({"ttlMs": "7d"}, "30 days"),
        ({"mqttTopics": True}, "for topics"),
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
    assert len(step(again, end)[1]) == 7
    assert [(each.name, each.lag) for each in hub.queues.info(name).readers] == [("job", 7)]
    with pytest.raises(ConfigError, match="has 0 to 1"):
        step(again, INITIAL_OFFSET)


@pytest.mark.parametrize("again", [[1, 2, 5, 6], [1]], ids=["more", "fewer"])
def test_a_batch_that_comes_again_with_other_rows_loses_none(hub, again, caplog):
    hub.queues.create(name := f"changed{len(again)}")

    def put(number, values, **more):
        options = hub.options(WriteOptions, name, **more)
        write(options, [(None, each) for each in values], batch=batch_of(options, number))

    with pytest.raises(MessageTooLargeError):
        put(0, [1, "x" * (2**20 + 1)])
    put(0, [5, 6])
    with pytest.raises(ConfigError, match=r"another number of rows.*failOnDataLoss"):
        put(0, again)
    for _ in range(2):
        put(0, again, failOnDataLoss=False)
    put(1, [7])
    assert numbers(hub.read(name)) == [5, 6, *again, 7] and "may repeat" in caplog.text


@pytest.mark.long_except("null")
@pytest.mark.parametrize(
    ("key", "headers", "words"),
    [("", [("a", None)], "is null"), ("", [("a", "1"), ("a", "2")], "twice"), ("k" * 20_000, None, "at most")],
    ids=["null", "repeated", "long key"],
)
def test_a_row_that_no_queue_takes_fails_in_its_task_before_anything_is_published(key, headers, words):
    with pytest.raises((ValueError, MessageTooLargeError), match=words):
        write_task(WriteOptions(queue="q"), SinkBatch("query", 0, None), [("1", key, headers, None, None)])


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


def test_a_write_that_counts_as_a_retry_says_that_it_publishes_nothing(hub, caplog):
    options = hub.options(WriteOptions, hub.queues.create("versioned").name, txnAppId="revised", txnVersion=3)
    write(options, [("a", 1)])
    assert not caplog.text
    write(options, [("a", 2)])
    assert numbers(hub.read("versioned")) == [1]
    assert "nothing is published" in caplog.text and "another txnAppId" in caplog.text


def test_a_retry_without_the_staged_rows_stores_each_row_without_a_key_once(hub):
    options = small_queue(hub, "keyless")
    with pytest.raises(QueueFullError):
        write(options, [(None, each) for each in (3, 4, 5, 0, 1, 2)])
    first = taken(hub, "keyless")
    for each in stage_files(hub):  # no backup has them, nor has another daemon
        each.unlink()
    hub.restart()
    write(options, [(None, each) for each in range(6)])
    assert sorted(first + taken(hub, "keyless")) == [*range(6)]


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
        write(hub.options(WriteOptions, "q", tcp=hub.tls, token="x" * 32))
    (line,) = (each.getMessage() for each in caplog.records if each.name == "dep2p.spark")
    assert "retrying a call to the queue 'q'" in line and "fingerprint or caFile" in line


@pytest.mark.long
@pytest.mark.parametrize("reuse", ["", "1"])
def test_only_a_reused_worker_leaves_its_modules_out_of_garbage_collection(reuse, monkeypatch):
    monkeypatch.setenv("SPARK_REUSE_WORKER", reuse)
    code = "import gc, dep2p.spark.data_source; print(gc.get_freeze_count() > len(gc.get_objects()))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=100).strip() == str(bool(reuse))


def test_an_older_spark_is_refused():
    with pytest.raises(ConfigError, match=r"needs Spark 4\.3, and this is Spark 4\.1\.0"):
        dep2p.spark.register(SimpleNamespace(version="4.1.0"))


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
def test_the_example_of_the_howto_survives_a_wrong_clock_and_logs_late_readings(
    hub, registered, cli, tmp_path, monkeypatch, caplog
):
    page = (Path(__file__).parents[2] / "docs/howto/spark.md").read_text()
    code = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0].replace("checkpoints/", f"{tmp_path}/")
    monkeypatch.setenv("DEP2P_DATA_DIR", str(hub.folder))
    monkeypatch.chdir(tmp_path)
    commands = HowtoReader("spark", cli)
    commands.take("queue land")  # it never ends; test_landing.py runs its like
    commands.finish()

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
    while "discarded at least 2 rows as late" not in caplog.text:
        time.sleep(0.05)


def test_the_howto_reads_a_devices_time_or_leaves_it_to_the_site(spark):
    page = (Path(__file__).parents[2] / "docs/howto/spark.md").read_text()
    (device_time,) = re.findall(r'DEVICE_TIME = """(.*?)"""', page, re.DOTALL)
    known = ["1767225600", "1767225600000", "1.7672256E9", "2026-01-01T00:00:00Z", "2025-12-31T19:00:00-05:00"]
    unknown = ["2026-01-01T09:00:00", "2026-01-01", "12:00Z", "86400", "soon"]
    values = ", ".join(f"(named_struct('at', '{each}'))" for each in known + unknown)
    rows = spark.sql(f"SELECT unix_seconds({device_time}) FROM VALUES {values} AS readings(reading)").collect()
    assert [row[0] for row in rows] == [1767225600] * len(known) + [None] * len(unknown)


@pytest.mark.long
def test_the_howto_counts_the_backlog_of_an_offline_site(hub, registered, tmp_path):
    page = (Path(__file__).parents[2] / "docs/howto/spark.md").read_text()
    first, ending, _ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    code = first.partition("sink = ")[0] + ending
    changes = {'"at", "1 minute")\n': '"at", "7 days")\n', "checkpoints/": f"{tmp_path}/"}
    changes |= {'"readings"': '"sites"', '"averages"': '"revised"', 'realm="team"': f"**{hub.way}"}
    for old, new in changes.items():
        code = code.replace(old, new)
    hub.queues.create("sites", {"capture": "sites.>"})
    hub.queues.create("revised")
    exec(code, names := {"spark": registered})
    readings = [("away", "01T00:00:00", 20), ("here", "06T00:00:00", 1), ("away", "01T00:00:30", 23)]
    try:
        for count, (site, at, celsius) in enumerate(readings, 1):
            hub.client.publish(f"sites.{site}", {"at": f"2026-01-{at}Z", "celsius": celsius})
            hub.until_kept("sites", count)
            names["query"].processAllAvailable()
    finally:
        names["query"].stop()
    assert [json.loads(row["value"])["celsius"] for row in hub.read("revised")] == [20, 1, 21.5]


@pytest.mark.long
def test_the_howto_sends_the_averages_of_a_backlog_in_order(hub, registered, tmp_path):
    page = (Path(__file__).parents[2] / "docs/howto/spark.md").read_text()
    first, _, ending = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    code = first.partition("sink = ")[0] + ending
    for old, new in {'"readings"': '"beds"', "checkpoints/": f"{tmp_path}/", 'realm="team"': f"**{hub.way}"}.items():
        code = code.replace(old, new)
    hub.queues.create("beds", {"capture": "beds.>"})
    hub.queues.create("display", {"capture": "averages.>"})
    for minute in range(10):
        hub.client.publish("beds.a", {"at": f"2026-01-01T00:0{minute}:30Z", "celsius": minute})
    hub.until_kept("beds", 10)
    exec(code, names := {"spark": registered})
    try:
        names["query"].processAllAvailable()
    finally:
        names["query"].stop()
    hub.until_kept("display", 8)
    assert [json.loads(row["value"])["celsius"] for row in hub.read("display")] == [*range(8)]


def test_an_ending_script_waits_for_the_last_events_of_its_query(registered, monkeypatch):
    from dep2p.spark import late_rows

    ended = []

    def note_slowly(_listener, event):
        time.sleep(1)
        ended.append(str(event.id))

    monkeypatch.setattr(late_rows._LateRowsLog, "onQueryTerminated", note_slowly)
    monkeypatch.setattr(late_rows, "_LAST_EVENTS_MS", 300_000)
    query = registered.readStream.format("rate").load().writeStream.format("noop").trigger(once=True).start()
    query.awaitTermination()
    late_rows._await_last_events()
    assert query.id in ended


@pytest.mark.long
@pytest.mark.timeout(900)
def test_readings_count_once_through_kills_on_a_cluster(monkeypatch):
    monkeypatch.setenv("DEP2P_BENCH_CLUSTER", "1")
    assert bench(["spark-readings", "--tiny"]) == 0
