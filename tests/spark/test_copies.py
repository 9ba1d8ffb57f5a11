"""A job follows a capture from copy to copy."""

import subprocess
import sys
from contextlib import ExitStack
from random import Random

import duckdb
import pytest
from deltalake import DeltaTable

from bench.upgrade.releases import plain_environment
from dep2p.errors import NotCapturedError, QueueMessageNotFoundError
from dep2p.protocols.capture.position import Position, Step
from dep2p.spark import copies
from dep2p.spark.author_chains import check_chains, previous_in
from dep2p.spark.landing import job
from dep2p.spark.landing.table import ReadingsTable
from dep2p.spark.stream import INITIAL_OFFSET
from tests.compatibility.data_directories.daemons import until
from tests.node.history.capture import chains_setup
from tests.spark.connector_setup import numbers, step
from tests.spark.queue_hub import Hub, hub, rows_of

__all__ = ["hub"]

pytestmark = pytest.mark.real


def beside(hub, stack):
    member = Hub(stack, hub.realm)
    member.client.connect(hub.client.status().listen[0])
    return member


@pytest.fixture(scope="module")
def other(hub):
    with ExitStack() as stack:
        yield beside(hub, stack)


def capture(hub, name, kept=0):
    hub.queues.create(name, {"capture": name})
    hub.until_kept(name, kept)


def publish(hub, name, values):
    before = hub.queues.info(name).kept
    for number in values:
        hub.client.publish_buffered(name, b"%d" % number)
    hub.client.flush()
    hub.until_kept(name, before + len(values))


def first_run(hub, name, **more):
    return step(hub.stream(name, startingOffsets="earliest", **more), INITIAL_OFFSET)


def test_runs_of_seqnos_give_the_position_that_single_steps_give():
    rng, single = Random(1), Position(log=1)
    runs = [(author, range(at, at + rng.randint(1, 5))) for at in range(1, 500, 5) for author in (b"a", b"b")]
    runs.sort(key=lambda run: run[1].start + rng.randrange(12))
    steps = [Step(1, 1, author, seqno) for author, seqnos in runs for seqno in seqnos]
    passage = copies._Passage(copies.CaptureProgress("a", copies._packed(single)), 1)
    passage.take((each, 0.0, b"") for each in steps)
    for each in steps:
        single.take(each)
    assert (passage.position, passage.count) == (single, len(steps))


def test_a_position_holds_at_a_later_copy_although_retention_runs_and_holes_are_forgotten(hub, other):
    capture(hub, "later")
    capture(hub, "between")
    for number in range(1_200):  # more than a position lists as recent, with a hole after each
        for topic in ("later", "between"):
            hub.client.publish_buffered(topic, b"%d" % number)
    hub.client.flush()
    hub.until_kept("later", 1_200)
    start, _ = first_run(hub, "later")
    publish(hub, "later", [-1])
    capture(other, "later", 1_201)
    hub.queues.delete("later")
    other.queues.set_retention("later", retention_items=1_190)
    other.until_kept("later", 1_190)
    stream = hub.stream("later")
    stream.end_here()
    end, got = step(stream, start)
    assert got == [-1] and step(stream, end) == (end, [])
    other.queues.set_retention("later", retention_items=5)
    other.until_kept("later", 5)
    assert numbers(rows_of(stream.options, stream.slices(start, end))) == [-1]


def test_a_later_copy_does_not_hide_that_unread_messages_had_expired(hub, other):
    capture(hub, "expired")
    publish(hub, "expired", [1])
    start, _ = first_run(hub, "expired")
    publish(hub, "expired", [2, 3])
    hub.queues.set_retention("expired", retention_items=1)
    hub.until_kept("expired", 1)
    capture(other, "expired", 1)
    with pytest.raises(QueueMessageNotFoundError, match="data loss"):
        step(other.stream("expired"), start)
    assert step(other.stream("expired", failOnDataLoss=False), start)[1] == [3]


def test_a_position_of_0_6_becomes_portable_at_its_old_copy_or_is_refused(hub, other):
    capture(hub, "old")
    publish(hub, "old", [1, 2])
    old = {"version": 1, "marks": first_run(hub, "old")[0]["marks"]}
    capture(other, "old", 2)
    portable, got = step(other.stream("old"), old)
    assert not got
    hub.queues.delete("old")
    publish(other, "old", [3])
    assert step(other.stream("old"), portable)[1] == [3]
    for is_strict in (True, False):
        with pytest.raises(QueueMessageNotFoundError, match="once on the original copy") as refusal:
            step(other.stream("old", failOnDataLoss=is_strict), old)
        assert "loss" not in str(refusal.value).lower()


def test_a_message_that_was_put_into_one_copy_does_not_repeat_when_the_job_returns(hub, other):
    capture(hub, "back")
    hub.put("back", [1])
    publish(hub, "back", [2])
    capture(other, "back", 1)
    start, got = first_run(hub, "back")
    for each in (other, hub):
        start, more = step(each.stream("back"), start)
        got += more
    assert got == [1, 2]


def test_a_new_query_starts_with_what_retention_leaves(hub):
    capture(hub, "shrinking")
    publish(hub, "shrinking", [1, 2, 3])
    stream = hub.stream("shrinking", startingOffsets="earliest")
    end = stream.next_offset(INITIAL_OFFSET, None)
    planned = stream.slices(INITIAL_OFFSET, end)
    hub.queues.set_retention("shrinking", retention_items=1)
    hub.until_kept("shrinking", 1)
    for slices in (planned, stream.slices(INITIAL_OFFSET, end)):
        assert numbers(rows_of(stream.options, slices)) == [3]


def until_captures_known(authors, name, count):
    """News of a capture takes a moment to reach an author, which chains its messages only from then on."""

    def knows(author):
        with pytest.raises(NotCapturedError) as refusal:  # it asks for too many copies, so nothing is published
            author.client.publish_reliably(f"{name}.0", b"", wait_for=9)
        return f"only {count} members capture" in str(refusal.value)

    until(lambda: all(map(knows, authors)), f"each author knows of {count} captures")


def publish_reliably(author, hub, name, values):
    """Wait for each acknowledgement. Without it, the author would give the message to the next capture too."""
    for number in values:
        topic = f"{name}.{number % 2}"
        author.client.publish_reliably(topic, b"%d" % number, critical_peers=[hub.client.peer_id()]).wait()


@pytest.mark.parametrize(
    ("unread", "later", "refusal"),
    [([], [7], None), ([4], [], "cannot tell.* 1 of 2 known"), ([4], [7], "were lost.* 1 of its authors")],
    ids=["all had landed", "a quiet author's rows had not", "that author publishes again"],
)
def test_a_job_outlives_its_only_hub_if_each_chain_continues(hub, other, unread, later, refusal, caplog):
    name, busy, quiet = f"only{len(unread)}{len(later)}", hub, other

    def new_hub():
        member = beside(busy, stack)
        member.client.connect(quiet.client.status().listen[0])
        member.queues.create(name, {"capture": f"{name}.>"})
        until_captures_known([busy, quiet], name, 1)
        return member

    with ExitStack() as stack:
        old = new_hub()
        publish_reliably(busy, old, name, [1, 2])
        publish_reliably(quiet, old, name, [3])
        old.until_kept(name, 3)
        start, _ = first_run(old, name)
        assert start["capture"]["spans"]
        del start["capture"]["was_only_copy"], start["capture"]["spans"]  # as 0.7.0 stores it
        publish_reliably(quiet, old, name, unread)
        old.until_kept(name, 3 + len(unread))
        old.queues.delete(name)  # or the authors would keep their next messages for it
        until_captures_known([busy, quiet], name, 0)
        old.daemon.close()

        new = new_hub()
        publish_reliably(busy, new, name, [5, 6])
        publish_reliably(quiet, new, name, later)
        new.until_kept(name, 2 + len(later))
        if refusal:
            with pytest.raises(QueueMessageNotFoundError, match=refusal):
                step(new.stream(name, retryTimeoutMs=0), start)
        _, got = step(new.stream(name, retryTimeoutMs=0, failOnDataLoss=not refusal), start)
        assert sorted(got) == [5, 6, *later]
        assert ("cannot be checked" in caplog.text) == (not refusal)


def test_one_retried_message_does_not_vouch_for_a_copy_without_history(hub, caplog):
    capture(hub, "retried")
    hub.client.publish_reliably("retried", b"1")
    hub.until_kept("retried", 1)
    start, _ = first_run(hub, "retried")
    start["marks"][0]["log"] ^= 1  # as if the job had read it in another copy
    assert step(hub.stream("retried"), start)[1] == [] and "replaced" not in caplog.text
    start["capture"]["aligned_s"] -= 60  # and this copy had got it a minute later
    assert step(hub.stream("retried", retryTimeoutMs=0), start)[1] == [] and "replaced" in caplog.text


@pytest.mark.parametrize(
    ("messages", "broken", "unproven"),
    [
        ([(b"a", 40, 30), (b"a", 30, 20), (b"a", 41, None), (b"new", 5, 0), (b"new", 6, 5)], 0, 0),
        ([(b"a", 30, 20), (b"a", 50, 40)], 1, 0),
        ([(b"a", 30, 15)], 1, 1),
        ([(b"a", 30, 20), (b"new", 6, 5)], 1, 0),
        ([(b"a", 30, None)], 0, 1),
        ([(b"a", 30, 0), (b"a", 40, 30)], 0, 1),
    ],
    ids=["out of order", "later gap", "overtaken", "new author's gap", "only plain", "chain starts again"],
)
def test_each_link_of_a_chain_must_be_read_or_stored(messages, broken, unproven):
    position = Position(log=1)
    for seqno in (10, 20):
        position.take(Step(1, seqno, b"a", seqno))
    position.log = 2
    verdict = check_chains(
        position, {}, [(Step(2, 1, author, seqno), previous) for author, seqno, previous in messages]
    )
    assert (verdict.broken, verdict.unproven) == (broken, unproven)


def verdict_after(sent, read, stored, *, has_spans=True):
    """``sent`` has a letter for each seqno from 1 on: Program, MQTT client, Unreliable, or - for another topic."""
    notes, pattern, base = {}, chains_setup.PATTERN, 1 << 60
    signed = {
        seqno: chains_setup.publish(notes, base + seqno, "a.one", kind == "M").headers.encoded if kind in "PM" else b""
        for seqno, kind in enumerate(sent, 1)
    }
    progress = copies.CaptureProgress(pattern, copies._packed(Position(log=1)))
    passage = copies._Passage(progress, 1)
    passage.take((Step(1, 1, b"a", base + seqno), 0.0, signed[seqno]) for seqno in read)
    passage.position.log = 2
    spans = progress.with_spans(passage.spans if has_spans else {}).opened_spans()
    messages = [(Step(2, 1, b"a", base + seqno), previous_in(signed[seqno], pattern)) for seqno in stored]
    return check_chains(passage.position, spans, messages)


@pytest.mark.parametrize(
    ("sent", "read", "stored", "is_lost"),
    [
        pytest.param("PPMM", [1, 3], [4], True, id="overtaken"),
        pytest.param("MPP", [2], [3], True, id="the first is overtaken"),
        pytest.param("PUPUMUM", [1, 2, 4, 5, 6], [7], True, id="among plain ones"),
        pytest.param("PPMPMM", [1, 3, 5], [4, 6], True, id="one of two arrives"),
        pytest.param("PPMPMM", [1, 3, 5, 2], [6, 4], False, id="both arrive"),
        pytest.param("P-PUM-P", [1, 4, 5, 3], [7], False, id="other topics"),
        pytest.param("PPPP", [1, 3], [4], False, id="expired long ago"),
        pytest.param("PM" * 100, [*range(2, 200, 2), *range(1, 200, 2)], [200], False, id="a long backlog"),
    ],
)
def test_a_message_that_the_authors_other_chain_overtook_must_arrive(sent, read, stored, is_lost):
    verdict = verdict_after(sent, read, stored)
    assert (verdict.continues, verdict.broken) == (not is_lost, is_lost)


def test_a_released_position_cannot_tell_whether_a_message_was_overtaken():
    verdict = verdict_after("PPMM", [1, 3], [4], has_spans=False)
    assert not verdict.continues and verdict.cause().startswith("cannot tell")


def landed(lake):
    files = ReadingsTable(str(lake)).position and DeltaTable(lake).file_uris()
    return sorted(row[0] for row in duckdb.read_parquet(files).select("reading").fetchall()) if files else []


@pytest.mark.long
def test_a_landing_job_goes_on_when_its_copy_ends_within_a_batch(hub, other, spark, tmp_path, monkeypatch):
    def write_too_late(batch, table):
        monkeypatch.undo()
        hub.queues.delete("cut")
        return job.write_batch(batch, table)

    capture(hub, "cut")
    publish(hub, "cut", [1, 2])
    capture(other, "cut", 2)
    monkeypatch.setattr(job, "write_batch", write_too_late)
    source = hub.way | {"queue": "cut", "startingOffsets": "earliest"}
    job.land(spark, source, ReadingsTable(str(tmp_path)), "int", None, print)
    assert landed(tmp_path) == [1, 2]


@pytest.mark.long
@pytest.mark.timeout(1_500)
def test_readings_land_once_while_every_machine_is_replaced(tmp_path):
    """One job runs all the time, and one by --once. The first hub is retired, and the second one dies."""

    def start_job(desk, lake, *flags):
        command = [sys.executable, "-m", "dep2p", "--data-dir", desk.folder, "queue", "land", "readings"]
        command += [tmp_path / lake, "--realm", "team", "--schema", "int", "--master", "local[1]", *flags]
        environ = {name: value for name, value in plain_environment().items() if not name.startswith("PYSPARK_")}
        process = stack.enter_context(subprocess.Popen(command, env=environ))
        stack.callback(process.terminate)
        return process

    def read_sensors(site, hub):
        for number in range(len(sent), len(sent) + 50):
            site.client.publish_reliably("readings", b"%d" % number, critical_peers=[hub.client.peer_id()])
            sent.append(number)
        hub.until_kept("readings", len(sent))
        until(lambda: steady.poll() is not None or len(landed(tmp_path / "steady")) >= len(sent), "they land", 500)
        assert landed(tmp_path / "steady") == sent

    with ExitStack() as stack:
        first, sent = Hub(stack), []
        capture(first, "readings")
        site, desk = beside(first, stack), beside(first, stack)
        steady = start_job(desk, "steady", "--every", "2s")
        read_sensors(site, first)
        assert start_job(desk, "nightly", "--once").wait() == 0

        capture(second := beside(first, stack), "readings", len(sent))
        until(lambda: len(second.queues.info("readings").readers) == 2, "the new copy knows the jobs")
        first.queues.delete("readings")
        first.daemon.close()
        read_sensors(site, second)

        capture(third := beside(second, stack), "readings", len(sent))
        for each in (site, second):
            each.daemon.close()
        read_sensors(site := beside(third, stack), third)

        steady.terminate()
        steady.wait()
        desk.daemon.close()
        steady = start_job(desk := beside(third, stack), "steady", "--every", "2s")
        read_sensors(site, third)
        assert start_job(desk, "nightly", "--once").wait() == 0
        assert landed(tmp_path / "nightly") == sent
        assert [(each.name, each.lag) for each in third.queues.info("readings").readers] == [
            ("nightly", 0),
            ("steady", 0),
        ]
