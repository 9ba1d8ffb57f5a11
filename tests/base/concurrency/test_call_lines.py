"""Calls keep their places in line, and the first one performs those behind it."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p.base.concurrency.call_lines import CallLines


async def test_the_first_call_performs_the_others_in_its_own_step_and_each_gets_its_outcome():
    lines, has_room, performed, outcomes = CallLines(trio.Event), trio.Event(), [], {}

    async def call(number):
        def attempt():
            if not has_room.is_set():
                return None
            performed.append((number, trio.lowlevel.current_task().name))
            return 6 // (number - 1)

        with lines.join() as place:
            try:
                outcomes[number] = await place.perform(attempt, has_room.wait)
            except ZeroDivisionError:
                outcomes[number] = "error"

    async with trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(call, number, name=f"task {number}")
            await wait_all_tasks_blocked()
        has_room.set()
    assert performed == [(number, "task 0") for number in range(4)]
    assert outcomes == {0: -6, 1: "error", 2: 6, 3: 3} and not lines.lines


async def test_a_call_waits_for_an_earlier_one_of_its_key_that_is_not_ready_yet(autojump_clock):
    lines = CallLines(trio.Event)
    with lines.join("a"):
        with lines.join("b") as other:
            assert await other.perform(lambda: "done", trio.sleep_forever) == "done"
        with pytest.raises(trio.TooSlowError), trio.fail_after(1), lines.join("a") as second:
            await second.perform(lambda: "done", trio.sleep_forever)
    assert not lines.lines


async def test_a_call_notices_room_that_comes_between_its_turn_and_its_wakeup(autojump_clock):
    lines, room, free, outcomes = CallLines(trio.Event), trio.lowlevel.ParkingLot(), [], []

    async def call():
        with lines.join() as place:
            outcomes.append(await place.perform(lambda: free.pop() if free else None, room.park))

    with trio.fail_after(1):
        async with trio.open_nursery() as nursery:
            with lines.join():  # an earlier call, which gives up
                nursery.start_soon(call)
                await wait_all_tasks_blocked()
            free.append("done")
            room.unpark_all()
    assert outcomes == ["done"]
