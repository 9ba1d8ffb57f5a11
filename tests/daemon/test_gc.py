"""The garbage collector of the daemon."""

import gc
import subprocess
import sys

import pytest
import trio
import trio.testing

from dep2p.daemon.gc import STEP_S, SURVIVORS_STEPS, collect_in_steps


async def test_young_objects_are_looked_through_in_steps_and_their_survivors_once_a_minute(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    generations: list[int] = []
    monkeypatch.setattr(gc, "collect", generations.append)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: 1_000)
    with trio.move_on_after(2.5 * SURVIVORS_STEPS * STEP_S):
        await collect_in_steps()
    assert generations.count(1) == 2
    assert generations.index(1) == SURVIVORS_STEPS - 1
    assert set(generations) == {0, 1}
    assert len(generations) == pytest.approx(2.5 * SURVIVORS_STEPS, abs=2)


async def test_all_objects_are_scanned_once_the_heap_has_grown_by_a_tenth(autojump_clock, monkeypatch):
    blocks_by_minute = [1_000, 1_050, 1_200, 1_250, 800, 900, 900]
    generations = []
    monkeypatch.setattr(gc, "collect", generations.append)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: blocks_by_minute[round(trio.current_time() / 60)])
    with trio.move_on_after(6.25 * 60):
        await collect_in_steps()
    assert [each for each in generations if each] == [1, 2, 1, 1, 2, 1]


def test_a_program_that_only_tunes_the_collector_frees_old_cycles():
    program = """
import gc, weakref
from dep2p.daemon.gc import tune_gc

class Connection:
    pass

tune_gc()
connection = Connection()
connection.itself, ended = connection, weakref.ref(connection)
gc.collect(1)  # it has lasted
del connection
kept = [[] for _ in range(600_000)]
assert ended() is None
"""
    subprocess.run([sys.executable, "-c", program], check=True)
