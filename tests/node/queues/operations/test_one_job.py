"""One job: cancelling it while it waits, and seeing why it waits."""

import pytest
import trio
from trio.testing import MockClock

from dep2p.errors import QueueMessageNotFoundError
from tests.node.queues.distributed.distributed_setup import cluster


@pytest.mark.parametrize("kind", ["shared", "fifo", "no channel", "distributed"])
async def test_waiting_jobs_are_cancelled_for_good(kind: str, autojump_clock: MockClock) -> None:
    async with cluster(2) as nodes:
        queues, is_fifo = nodes.sides[0].queues, kind == "fifo"
        hosts = [nodes.sides[1].peer] if kind == "distributed" else []
        await queues.create("jobs", {"order": "strict", "retention_s": 1e6}, nodes=hosts)
        ids = [await queues.publish("jobs", b"%d" % n, key="k") for n in range(1_100)]
        cancelled = [1, 2, 500, 1_099]
        if kind == "no channel":
            assert await queues.cancel_deferred("jobs", [ids[n] for n in cancelled], ready=True) == 4
        async with queues.consume("jobs", "c", exclusive=is_fifo) as messages:
            first = await anext(messages)
            for chosen, ready in (([ids[0]], True), ([ids[3]], False)):
                with pytest.raises(QueueMessageNotFoundError):
                    await queues.cancel_deferred("jobs", chosen, ready=ready)
            if kind != "no channel":
                assert await queues.cancel_deferred("jobs", [ids[n] for n in [0, *cancelled]], ready=True) == 4
            await first.finish()
            second = await anext(messages)
            assert second.body == b"3"
            await second.release()
        await nodes.kill(0)
        await nodes.restart(0)
        queues, got = nodes.sides[0].queues, list[int]()
        await queues.seek("jobs", "c", "start")
        with trio.move_on_after(600):
            async with queues.consume("jobs", "c", exclusive=is_fifo, max_in_flight=100) as messages:
                async for each in messages:
                    got.append(int(each.body))
                    await each.finish()
        assert got == [n for n in range(1_100) if n not in cancelled]


async def test_a_job_shows_its_errors_and_its_next_attempt(autojump_clock: MockClock) -> None:
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs")
        job = await queues.publish("jobs", b"")
        async with queues.consume("jobs", "c") as messages:
            await (await anext(messages)).requeue(600, "closed")
        async with queues.browse("jobs", id=job) as found:
            shown = [
                await anext(found),
                *await queues.peek("jobs", "c"),
                *await queues.peek("jobs"),
                *await queues.deferred("jobs"),
            ]
        assert [(one.attempts, one.last_error, round(one.due_s - one.published_s)) for one in shown] == [
            (1, "closed", 600)
        ] * 4


@pytest.mark.parametrize("is_distributed", [False, True])
async def test_a_job_that_a_worker_has_is_named_and_stays(is_distributed, autojump_clock):
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", nodes=[nodes.sides[1].peer] if is_distributed else [])
        for channel in ("c", "audit"):
            await queues.create_channel("jobs", channel)
        await queues.publish_many("jobs", [b"running", b"waiting"])
        running, waiting = [each.id for each in await queues.peek("jobs")]
        async with queues.consume("jobs", "c") as messages:
            message = await anext(messages)
            done = await queues.cancel_and_report("jobs", [running, waiting], channel=None, ready=True)
            assert (done.messages, done.held) == (2, (running,))  # the first only in the other channel
            with pytest.raises(QueueMessageNotFoundError, match=f"a worker has it: {running}"):
                await queues.cancel_deferred("jobs", [running], ready=True)
            with pytest.raises(QueueMessageNotFoundError, match="finished, dead or unknown"):
                await queues.cancel_deferred("jobs", [waiting], ready=True)
            assert [(each.id, each.state, each.attempts) for each in await queues.peek("jobs")] == [
                (running, "in flight", 1)
            ]
            await message.finish(durable=True)


async def test_a_finished_job_that_is_retained_is_not_cancelled(autojump_clock):
    async with cluster(1) as nodes:
        queues = nodes.sides[0].queues
        await queues.create("jobs", {"retention_s": 1e6})
        job = await queues.publish("jobs", b"done")
        async with queues.consume("jobs", "c") as messages:
            await (await anext(messages)).finish(durable=True)
        with pytest.raises(QueueMessageNotFoundError):
            await queues.cancel_deferred("jobs", [job], ready=True)
        assert (await queues.info("jobs")).kept == 1


async def test_a_fifo_job_is_not_cancelled_while_its_worker_waits_for_a_restarted_broker(autojump_clock):
    async with cluster(2) as nodes:
        broker, worker = nodes.sides
        await broker.queues.create("jobs")
        job = await broker.queues.publish("jobs", b"", key="k")
        async with worker.at(broker).consume("jobs", "c", exclusive=True) as messages:
            await anext(messages)
            await nodes.kill(0)
            await nodes.restart(0)
            assert not (await nodes.sides[0].queues.info("jobs")).in_flight
            with pytest.raises(QueueMessageNotFoundError, match="a worker has it"):
                await nodes.sides[0].queues.cancel_deferred("jobs", [job], ready=True)
