"""Push consumers hold as many messages as the speed of their handlers calls for."""

import pytest
import trio

from tests.node.queues.api.prefetch_setup import remote_queue

pytestmark = pytest.mark.parametrize("kind", ["node", "client"])


def worker(jobs, begun, **options):
    """Each body is the seconds that its job takes."""

    async def handle(message):
        begun.append(message)
        await trio.sleep(float(message.body))

    return jobs.consumer("workers", handle, concurrency=2, **options)


async def test_slow_jobs_are_shared_and_an_urgent_one_passes_them(autojump_clock, kind):
    first, second = [], []
    async with remote_queue(kind) as jobs:
        await jobs.publish_many([b"1"] * 19)
        async with worker(jobs, first), worker(jobs, second):
            await trio.sleep(0.5)
            await jobs.publish(b"1", priority=255)
            await trio.sleep(10)
    assert (len(first), len(second)) == (10, 10)
    assert any(each.priority for each in first[:4] + second[:4])


@pytest.mark.parametrize(("cache_items", "kept"), [(0, 2), (32, 32)])
async def test_a_worker_that_slows_down_gives_back_its_default_reserve(autojump_clock, kind, cache_items, kept):
    first, second = [], []
    async with remote_queue(kind) as jobs:
        ids = await jobs.publish_many([b"0"] * 10 + [b"8"] * 40)
        async with worker(jobs, first, cache_items=cache_items) as consumer:
            await trio.sleep(0.5)
            assert consumer.cached == 32
            await trio.sleep(3)
            assert consumer.cached == kept
            async with worker(jobs, second):
                await trio.sleep(1)
    assert sorted((each.id, each.attempts) for each in second) == [(ids[10 + kept], 1), (ids[11 + kept], 1)]
