"""A new version of trio must not make the fast loop differ from its own."""

import math
from random import Random

import pytest
import trio
import trio.testing

from tests.fast_loop import fast_loop


async def sleep_under_timeouts():
    ends = {}

    async def sleeper(number):
        rng = Random(number)
        for turn in range(20):
            with trio.move_on_after(rng.randint(0, 4)) as outer:
                with trio.CancelScope(shield=rng.random() < 0.3) as inner:
                    await trio.sleep(rng.randint(0, 2))
                    inner.relative_deadline = rng.randint(0, 3)
                    await trio.sleep(rng.choice([0, 1, 2, math.inf]))
            ends[number, turn] = trio.current_time(), outer.cancelled_caught, inner.cancelled_caught

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(sleeper, number)
    return ends


@pytest.mark.threads  # or both runs would get the fast loop
def test_tasks_wake_and_are_cancelled_as_in_trios_own_loop():
    expected = trio.run(sleep_under_timeouts, clock=trio.testing.MockClock(autojump_threshold=0))
    with fast_loop():
        assert trio.run(sleep_under_timeouts, clock=trio.testing.MockClock(autojump_threshold=0)) == expected
