"""Each job of a batch ends in one outcome, which its submitter can read again."""

from random import Random

import pytest
import trio

from dep2p import JobError, RejectMessage
from dep2p.calls.queues import job_batch
from dep2p.errors import MessageTooLargeError, QueueExistsError, QueueMessageNotFoundError, QueueNotFoundError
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
    with pytest.raises(ValueError, match="at most 3 jobs"):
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
