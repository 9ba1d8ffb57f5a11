"""Makes a fast test take the same course in each run. Its name and `DEP2P_TEST_SEED` decide which.

The seed gives dep2p's randomness. While a jumping clock runs, it also gives the order of tasks, dep2p's clocks follow
the virtual one, and blocking work runs in the event loop. `make test` then uses the fast loop, and `make search`
uses trio's own.
"""

import contextlib
import math
import os
import zlib
from random import Random
from unittest.mock import patch

import trio
import trio.testing

from bench.harness.virtual_time import verifying_once
from dep2p.base.seams import entropy, threads
from dep2p.testing.virtual_time import VirtualClocks, virtual_seams
from tests.effort import IS_FULL_RUN
from tests.fast_loop import fast_loop

RUN_SEED = os.environ.get("DEP2P_TEST_SEED", "0")


def seed_of(name):
    return zlib.crc32(f"{name} {RUN_SEED}".encode())


@contextlib.contextmanager
def seeded_entropy(name):
    previous = entropy.replace(Random(seed_of(name)))
    try:
        yield
    finally:
        entropy.replace(previous)


async def _work_at_once(work):
    """Take no virtual time, but let other tasks run before and after, as they would beside a thread."""
    await trio.lowlevel.checkpoint()
    result = work()
    await trio.lowlevel.checkpoint()
    return result


class _AfterRun(trio.abc.Instrument):
    def __init__(self, call):
        self.after_run = call


@contextlib.contextmanager
def seeded_runs(name, *, keeps_threads):
    """Seed each run of trio that has a jumping clock, whether a fixture or the test starts it."""
    start_clock = trio.testing.MockClock.start_clock

    def start_seeded(clock):
        start_clock(clock)
        if clock.autojump_threshold == math.inf:
            return
        undo.enter_context(verifying_once())
        if not IS_FULL_RUN and not keeps_threads:
            undo.enter_context(fast_loop())
        trio.lowlevel.add_instrument(_AfterRun(undo.close))
        if threads.inline is not None:  # `run_seeded` has its own seed
            return
        clocks = VirtualClocks()
        clocks.loop = clock
        undo.enter_context(virtual_seams(seed_of(name), clocks))
        threads.replace(None if keeps_threads else _work_at_once)

    with contextlib.ExitStack() as undo, patch.object(trio.testing.MockClock, "start_clock", start_seeded):
        yield
