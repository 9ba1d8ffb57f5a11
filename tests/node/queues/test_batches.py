"""Each job of a batch ends in one outcome, which its submitter can read again."""

from random import Random

import pytest
import trio

from dep2p import InvalidBodyError, JobError, RejectMessage
from dep2p.calls.queues import job_batch
from dep2p.errors import (
    ChannelNotFoundError,
    MessageTooLargeError,
    QueueAccessError,
    QueueExistsError,
    QueueMessageNotFoundError,
    QueueNotFoundError,
)
from dep2p.node.queues.service import submitted_jobs
from dep2p.protocols.queues.operations.batches import DeleteAnyBatch, SubmitJobs
from dep2p.testing import MemoryRealm, open_nodes
from tests.node.queues.distributed.distributed_setup import cluster, make
from tests.node.queues.distributed.moves_setup import _move
from tests.simulation.scripted import play


@pytest.fixture(params=["node", "client"])
async def members(request, autojump_clock):
    """A broker, and another member."""
    if request.param == "node":
        async with open_nodes(2) as nodes:
            yield [each.queues.of() for each in nodes]
    else:
        realm = MemoryRealm()
        async with realm.client() as broker, realm.client() as other:
            yield [broker.queues.of(), other.queues.of()]


async def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_each_job_has_its_result_or_the_reason_why_not(members, mode, autojump_clock):
    await members[0].create("jobs", {"items_max": 3, "partitions": 2})
    jobs, runs = members[1].queue("jobs"), []

    async def work(message):
        runs.append(message.body)
        assert list(message.headers) == ["content-type"]
        if message.body == b"bad":
            raise RejectMessage("truncated")
        return {b"odd": object(), b"huge": bytes(2_000_000), b"large": "x" * 1_000_000}.get(message.body, "fine")

    async with jobs.consumer("workers", work, mode=mode):
        assert await jobs.map(["large"] * 5, result_type=str) == ["x" * 1_000_000] * 5
        with pytest.raises(JobError, match=r"job 1 .* truncated") as raised:
            await jobs.map(["a", "bad", "odd", "huge"], result_type=str)
    good, *errors = raised.value.jobs
    assert good.result() == "fine" and [each.exception().status for each in errors] == ["dead", *["no_result"] * 2]
    assert "cannot be encoded" in errors[1].exception().reason and "2000000 bytes" in errors[2].exception().reason
    assert len(runs) == 9 and (await jobs.info()).batches == ()


@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_first_failure_shows_at_once_and_a_stopped_submitter_resumes(members, mode, autojump_clock):
    await members[0].create("jobs")
    jobs, runs = members[1].queue("jobs"), []

    async def work(number: int) -> int:
        runs.append(number)
        if number == 0 and runs.count(0) < 3:
            raise ValueError("truncated")
        return number

    async with jobs.consumer("workers", work, mode=mode):
        with trio.move_on_after(2):
            async with jobs.submit_many(range(5), name="scan") as batch:
                [job async for job in batch]
        assert [(each.index, each.error) for each in batch.failing] == [(0, "ValueError: truncated")]
        assert [(each.name, each.finished, each.failing) for each in (await jobs.info()).batches] == [("scan", 4, 1)]
        with pytest.raises(QueueExistsError, match="other jobs"):
            await jobs.map(range(1, 6), name="scan")
        with pytest.raises(QueueMessageNotFoundError):
            await members[0].queue("jobs").delete_batch("scan")  # another member's
        assert await jobs.map(range(5), name="scan", result_type=int) == list(range(5))
    assert sorted(runs) == [0, 0, 0, 1, 2, 3, 4]


async def test_removed_jobs_are_dropped_and_a_deletion_ends_the_wait(members, autojump_clock):
    own = await members[0].create("jobs")
    jobs = members[1].queue("jobs")
    async with jobs.submit_many([1, 2]) as batch:
        await own.empty_all()
        assert [job.exception().status async for job in batch] == ["dropped"] * 2
    for delete, error in (
        (lambda: jobs.delete_batch("b"), QueueMessageNotFoundError),
        (own.delete, QueueNotFoundError),
    ):
        async with jobs.submit_many([1], name="b") as batch:
            await delete()
            with pytest.raises(error):
                await anext(batch)


async def test_bad_input_stores_nothing(members, monkeypatch, autojump_clock):
    monkeypatch.setattr(job_batch, "JOBS_MAX", 3)
    jobs = await members[0].create("jobs", {"message_bytes_max": 10})
    for channel in "ab":
        await members[0].create_channel("jobs", channel)
    with pytest.raises(ValueError, match="a batch may have at most"):
        await jobs.map(range(4), channel="a")
    with pytest.raises(MessageTooLargeError, match="job 1"):
        await jobs.map([b"", bytes(11)], channel="a")
    with pytest.raises(Exception, match="several channels"):
        await jobs.map([1])
    with pytest.raises(Exception, match="ephemeral"):
        await (await members[0].create("jobs#ephemeral")).map([1])
    assert ((info := await jobs.info()).messages, info.batches) == (0, ())


async def test_a_seek_replaces_no_result_and_an_unread_batch_expires(autojump_clock):
    async with open_nodes(1) as (node,):
        jobs, runs = await node.queues.create("jobs", {"retention_s": 3_600.0}), []

        async def work(_message):
            runs.append(None)
            return len(runs)

        async with jobs.consumer("workers", work):
            for name in ("read", "unread"):
                async with jobs.submit_many([1], name=name):
                    await trio.sleep(1)
            await node.queues.seek("jobs", "workers", "start")
            await trio.sleep(1)
            assert (len(runs), await jobs.map([1], name="read", result_type=int)) == (4, [1])
        autojump_clock.jump(7 * 86_400)
        await trio.sleep(200)
        assert (await jobs.info()).batches == ()


async def test_a_batch_outlasts_restarts_of_its_broker(autojump_clock):
    async with cluster(2) as nodes:
        await nodes.sides[0].queues.create("jobs")
        jobs = nodes.sides[1].service.at(nodes.sides[0].peer).queue("jobs")

        async def slow(number: int) -> int:
            await trio.sleep(1)
            return number

        async with jobs.consumer("c", slow, concurrency=1), jobs.submit_many(range(20), result_type=int) as batch:
            results = []
            async for job in batch:
                results.append(job.result())
                if len(results) in (5, 10):
                    await nodes.kill(0)
                    await nodes.restart(0)
        assert sorted(results) == list(range(20))


async def test_outcomes_and_open_jobs_move_with_their_shard(autojump_clock):
    async with cluster(3) as nodes:
        sides = nodes.sides
        queues = sides[0].queues
        await make(queues, sides[:1], 1)
        jobs = queues.queue("jobs")
        async with jobs.submit_many(range(6), name="scan"), jobs.consume("c", count=2) as messages:
            async for message in messages:
                await message.finish(durable=True)
        for side in (sides[1], sides[0], sides[2]):
            await _move(queues, side)
        async with jobs.consumer("c", double):
            with pytest.raises(JobError, match="without a value") as raised:
                await jobs.map(range(6), name="scan", result_type=int)
        assert [each.exception() is None and each.result() for each in raised.value.jobs] == [False] * 2 + [4, 6, 8, 10]


def test_results_that_fill_the_disk_end_their_batch_and_stop_no_other_queue():
    async def large(number: int) -> bytes:
        return Random(number).randbytes(500_000)

    async def script(stage):
        stage.world.disks.sizes[0].append(20 << 20)
        stage.world.disks.apply(0)
        async with stage.program(0, "lab") as client:
            jobs, other = await client.queues.create("jobs"), await client.queues.create("other")
            await other.publish_many(range(20))
            async with jobs.consumer("workers", large), jobs.submit_many(range(60), name="scan"):
                await trio.sleep(60)
            async with other.consumer("workers", double):
                await trio.sleep(10)
            assert (await other.info()).messages == 0
        await stage.stop(0)
        await stage.start(0)
        async with stage.program(0, "lab") as client:
            (batch,) = (await (jobs := client.queues.queue("jobs")).info()).batches
            with pytest.raises(JobError, match="no room for its result") as raised:
                await jobs.map(range(60), name="scan")
            kept = [each for each in raised.value.jobs if each.exception() is None]
            assert (batch.finished, batch.failed) == (len(kept), 60 - len(kept)) and len(kept) > 10
            assert all([each.result() == await large(each.index) for each in kept])
            await trio.sleep(10)
            await jobs.publish(bytes(500_000))

    play(script, machines=1)


async def statuses(batch):
    ended = {job.index: job.exception() async for job in batch}
    return ["ok" if ended[index] is None else ended[index].status for index in range(batch.total)]


async def test_a_name_resumes_only_the_same_call_and_says_so(members, autojump_clock, caplog):
    jobs = await members[0].create("jobs")
    call = {"name": "thumbs", "headers": {"width": 640, "height": 480}, "key": "k", "tags": ["a", "b"]}
    async with jobs.consumer("workers", double):
        async with jobs.submit_many([1, 2], **call) as batch:
            await anext(batch)
        assert "resumes" not in caplog.text
        await trio.sleep(65)
        for other in ({"headers": {"width": 1280, "height": 480}}, {"headers": None}, {"key": "l"}, {"tags": ["a"]}):
            with pytest.raises(QueueExistsError, match="other jobs"):
                await jobs.map([1, 2], **call | other)
        same = {"headers": {"height": 480, "width": 640}, "tags": ["b", "a"], "priority": 3}
        assert await jobs.map([1, 2], result_type=int, **call | same) == [2, 4]
    assert "'thumbs' resumes one that was submitted 0:01:05 ago" in caplog.text


async def test_a_single_request_tells_its_options_apart_and_finds_a_batch_of_0_16(autojump_clock, monkeypatch):
    async with open_nodes(1) as (node,):
        jobs = await node.queues.create("jobs")

        def submit(name, size):
            return node.queues.ask(SubmitJobs(queue="jobs", batch=name, bodies=(b"1",), headers={"size": size}))

        with monkeypatch.context() as older:
            older.setattr(submitted_jobs, "call_digest", lambda of_bodies, *_options: of_bodies)
            await submit("old", 640)
        assert [(await submit(name, 640)).already for name in ("old", "new", "new")] == [True, False, True]
        with pytest.raises(ValueError, match="other jobs"):
            await submit("new", 1280)
        async with jobs.consumer("workers", double):
            assert await jobs.map([b"1"], name="old", headers={"size": 640}) == [b"2"]


@pytest.mark.parametrize("mode", ["normal", "fifo"])
@pytest.mark.parametrize("shards", [0, 2])
async def test_a_cancelled_batch_drops_what_waits_or_fails_and_leaves_other_jobs(autojump_clock, mode, shards):
    async with cluster(3) as nodes:
        broker, user = nodes.sides[0], nodes.sides[2]
        await broker.queues.create("jobs", {"items_max": 12}, nodes=[each.peer for each in nodes.sides[:shards]])
        jobs, runs = user.at(broker).queue("jobs"), []

        async def work(number: int) -> int:
            runs.append(number)
            await trio.sleep(10)
            if len(runs) == 2 and number == runs[1] and mode == "normal":
                raise ValueError("it would be tried again")
            return number

        async with jobs.consumer("workers", work, mode=mode, concurrency=2), jobs.submit_many(range(40)) as batch:
            await jobs.publish(99)
            await trio.sleep(5)
            await jobs.cancel_batch(batch.name)
            assert [each.is_cancelled for each in (await jobs.info()).batches] == [True]
            ended = await statuses(batch)
            await trio.sleep(100)
        assert len(runs) == 3 and 99 in runs and (await jobs.info()).messages == 0
        finished = [each for each in runs if each != 99 and (mode == "fifo" or each != runs[1])]
        assert ended == ["ok" if index in finished else "dropped" for index in range(40)]


@pytest.mark.parametrize("has_channel", [False, True])
async def test_a_cancellation_needs_no_worker_and_outlasts_a_restart(autojump_clock, has_channel):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        jobs = await queues.create("jobs")
        await jobs.publish(b"before")
        if has_channel:
            await queues.create_channel("jobs", "workers")
        async with jobs.submit_many(range(5_000), name="scan", delay_s=5) as batch:
            await jobs.publish(b"after")
            await batch.cancel()
        await nodes.kill(0)
        await nodes.restart(0)
        jobs, runs = nodes.sides[0].queues.queue("jobs"), []

        async def note(message):
            runs.append(message.body)

        async with jobs.consumer("workers", note), jobs.submit_many(range(5_000), name="scan") as batch:
            assert await statuses(batch) == ["dropped"] * 5_000
            await trio.sleep(10)
        assert sorted(runs) == [b"after", b"before"] and (await jobs.info()).messages == 0
        with pytest.raises(QueueMessageNotFoundError):
            await jobs.cancel_batch("scan")


@pytest.mark.parametrize("shards", [0, 2])
async def test_an_administrator_sees_and_frees_the_results_of_others(autojump_clock, shards):
    async def render(_message):
        return bytes(10_000)

    async with cluster(3) as nodes:
        broker, ann, bob = nodes.sides
        places = [each.peer for each in nodes.sides[:shards]]
        jobs = await broker.queues.create("jobs", nodes=places, access={"administer": "owner"})
        async with jobs.consumer("workers", render):
            for member, name in ((ann, "scan"), (bob, "scan"), (ann, None)):
                async with member.at(broker).queue("jobs").submit_many(range(8), name=name) as unnamed:
                    await trio.sleep(1)
        info = await jobs.info()
        assert info.result_bytes == sum(each.bytes for each in info.batches) == pytest.approx(240_000, rel=0.01)
        with pytest.raises(QueueAccessError):
            await bob.at(broker).queue("jobs").delete_batch("scan", submitter=ann.peer)
        with pytest.raises(QueueMessageNotFoundError):
            await bob.at(broker).queue("jobs").delete_batch(unnamed.name)
        with pytest.raises(ValueError, match="several members"):
            await broker.queues.ask(DeleteAnyBatch(queue="jobs", batch="scan"))
        await jobs.delete_batch(unnamed.name)
        await jobs.delete_batch("scan", submitter=ann.peer)
        with pytest.raises(QueueMessageNotFoundError, match="name its submitter"):
            await jobs.delete_batch("scan")
        assert [each.submitter for each in (await jobs.info()).batches] == [bob.peer]


async def test_a_channel_that_never_comes_is_an_error_and_one_that_is_deleted_drops_its_jobs(members, autojump_clock):
    jobs = await members[0].create("jobs")
    async with jobs.submit_many([1], channel="worker") as mistyped, jobs.submit_many([1], channel="first") as batch:
        await members[0].create_channel("jobs", "first")
        with pytest.raises(ChannelNotFoundError, match=r"no channel 'worker' \(channels: first\)"):
            await anext(mistyped)
        with trio.move_on_after(1):
            await anext(batch)
        await members[0].create_channel("jobs", "other")
        await members[0].delete_channel("jobs", "first")
        assert await statuses(batch) == ["dropped"]


async def test_a_result_of_another_type_names_its_job_and_loses_none(members, autojump_clock):
    async def score(number: int):
        return None if number == 2 else 1.5

    jobs = await members[0].create("jobs")
    async with jobs.consumer("workers", score):
        with pytest.raises(InvalidBodyError, match="job 2 of the batch 'scores'") as raised:
            await jobs.map(range(4), name="scores", result_type=float)
    assert (raised.value.index, raised.value.status) == (2, "wrong_type")
    assert [each.result() for each in raised.value.jobs if not each.exception()] == [1.5] * 3
    assert await jobs.map(range(4), name="scores", result_type=float | None) == [1.5, 1.5, None, 1.5]


async def test_a_wait_for_room_is_logged_once(members, autojump_clock, caplog):
    jobs = await members[0].create("jobs", {"items_max": 2})
    await jobs.publish_many([1, 2], delay_s=70)
    async with jobs.consumer("workers", double):
        assert await jobs.map([3], result_type=int) == [6]
    assert caplog.text.count("waits for room for 1 of its 1 jobs") == 1


@pytest.mark.parametrize("away", [0, 1])
def test_a_batch_that_begins_while_its_broker_or_its_daemon_is_away_waits(away, caplog):
    async def script(stage):
        async with stage.program(0, "lab") as host, stage.program(1, "lab") as client, trio.open_nursery() as nursery:
            await host.queues.of().create("jobs")
            jobs = client.queues.of().queue("jobs")
            await jobs.info()
            await stage.stop(away)

            async def come_back():
                await trio.sleep(200)
                await stage.start(away)
                async with host.queues.of().consumer("jobs", "workers", double):
                    await trio.sleep_forever()

            nursery.start_soon(come_back)
            assert await jobs.map([1], result_type=int) == [2]
            nursery.cancel_scope.cancel()

    play(script, machines=2)
