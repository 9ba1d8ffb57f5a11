"""A job or a broker's answer that is too large for one member fails alone."""

import pytest
import trio

from dep2p.errors import MessageTooLargeError
from tests.kinds.sizes.rollout import MIB, NOISE, SMALL, all_at_once, around, refused_of, rollout


@pytest.mark.parametrize("mode", ["normal", "fifo"])
async def test_a_job_costs_no_other_job_an_attempt(autojump_clock, mode):
    begun = []

    async def work(job):
        begun.append(job.body)
        await trio.sleep(2)

    async with rollout() as world:
        broker, low = await world.add(), await world.add(MIB)
        queues, remote = broker.queues.of(), low.queues.at(broker.peer_id)
        for name in ("scans", "mails"):
            await queues.create(name)
        await queues.publish_many("mails", [b"mail"] * 5)
        for number, body in enumerate(around(NOISE)):
            await queues.publish("scans", body, key=f"k{number}")
        async with (
            remote.consumer("mails", "workers", work),
            remote.consumer("scans", "workers", work, concurrency=30, mode=mode),
        ):
            await trio.sleep(120)
        assert sorted(begun) == sorted([*SMALL, *[b"mail"] * 5])
        assert not await queues.dead_letters("mails", "workers")
        [dead] = await queues.dead_letters("scans", "workers")
        assert dead.body == NOISE and f"{low.peer_id} has {MIB}" in dead.reasons[-1]
        assert refused_of(low) == {broker.peer_id: 5}


async def test_a_publish_to_a_broker_with_the_lower_limit(autojump_clock):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        await low.queues.of().create("jobs")
        results = await all_at_once(lambda body: high.queues.at(low.peer_id).publish("jobs", body), around(NOISE))
        assert isinstance(results[10], MessageTooLargeError) and low.peer_id in str(results[10])
        assert [each.body for each in await low.queues.of().peek("jobs", count=50)] == SMALL
        assert low.counters()["queues_links_served"] == 1


async def test_an_answer(autojump_clock):
    async with rollout() as world:
        broker, low = await world.add(), await world.add(MIB)
        await (await broker.queues.of().create("scans")).publish(NOISE)
        with pytest.raises(MessageTooLargeError, match=f"{low.peer_id} has {MIB}"):
            await low.queues.at(broker.peer_id).peek("scans")
        assert (await low.queues.at(broker.peer_id).info("scans")).messages == 1
        assert broker.counters()["queues_links_served"] == 1


async def test_a_receive_takes_no_small_jobs_along(autojump_clock):
    async with rollout() as world:
        broker, low, got = await world.add(), await world.add(MIB), []
        queue = await broker.queues.of().create("scans")
        for body in around(NOISE):
            await queue.publish(body)

        async def receive():
            got.extend(await low.queues.at(broker.peer_id).simple_consumer("scans", "workers").receive(32))

        await receive()
        with pytest.raises(MessageTooLargeError):
            await receive()
        await receive()
        assert [(each.body, each.attempts) for each in got] == [(body, 1) for body in SMALL]
