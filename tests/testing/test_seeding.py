"""The hook that seeds each fast test."""

import threading

import pytest
import trio
import trio.testing

from dep2p.base.seams import entropy, threads, time
from dep2p.testing import MemoryNetwork, open_nodes
from tests.seeding import seeded_entropy


def course_of(name):
    course = []

    async def work(node):
        await threads.run_sync(int)
        course.append((node.peer_id, entropy.randbits(32), time.time()))

    async def main():
        async with open_nodes(3, network=MemoryNetwork(latency_s=0.01)) as nodes, trio.open_nursery() as nursery:
            for node in [*nodes] * 5:
                nursery.start_soon(work, node)

    with seeded_entropy(name):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return course


def test_the_name_and_the_seed_of_the_run_decide_the_course(monkeypatch):
    first = course_of("one")
    assert course_of("one") == first != course_of("another")
    monkeypatch.setattr("tests.seeding.RUN_SEED", "another")
    assert course_of("one") != first


@pytest.mark.parametrize("is_inline", [True, pytest.param(False, marks=pytest.mark.threads)])
async def test_blocking_work_takes_no_virtual_time_and_the_wall_clock_follows_it(autojump_clock, is_inline):
    began_s = time.time()
    assert (await threads.run_sync(threading.get_ident) == threading.get_ident()) == is_inline
    await trio.sleep(3_600)
    assert time.time() - began_s == 3_600
