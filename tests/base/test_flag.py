import anyio
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p.base.flag import Flag


@pytest.mark.parametrize("event", [trio.Event, anyio.Event])
async def test_a_flag_wakes_those_who_wait_when_it_is_set_or_pulsed(event, nursery):
    flag, woken = Flag(event), []

    async def wait(name):
        await flag.wait()
        woken.append(name)

    async def woken_after(name, *steps):
        nursery.start_soon(wait, name)
        await wait_all_tasks_blocked()
        for step in steps:
            step()
        await wait_all_tasks_blocked()
        return "".join(sorted(woken))

    assert await woken_after("a", flag.clear) == ""
    assert await woken_after("b", flag.set, flag.clear) == "ab", "a clear neither strands nor recalls a task"
    assert await woken_after("c", flag.pulse) == "abc" and not flag.is_set()
    assert await woken_after("d", flag.set) == "abcd"
    assert await woken_after("e") == "abcde" and flag.is_set()
