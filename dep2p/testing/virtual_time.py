"""Runs whole nodes from a seed, by replacing the three seams and the order of trio's tasks."""

import contextlib
import itertools
import time as system
from collections.abc import Awaitable, Callable, Generator
from contextvars import ContextVar
from random import Random
from typing import Final
from unittest.mock import patch

import trio
import trio.testing

from dep2p.base.seams import entropy, threads, time
from dep2p.testing.memory import MemoryConnection
from dep2p.testing.task_order import seeded_task_order

_START_S: Final = 1_800_000_000.0
_WORK_S: Final = 0.002
machine: Final[ContextVar[int | None]] = ContextVar("machine", default=None)
"""The machine whose wall clock the running code reads."""


class VirtualClocks:
    """The clocks of all machines, as a `ClockSource`. They share the monotonic clock, which is trio's."""

    def __init__(self) -> None:
        self.loop: trio.testing.MockClock = trio.testing.MockClock(autojump_threshold=0)
        self.asleep_s: float = 0.0
        """Time that has passed while the monotonic clock stood still, as it does in a suspend."""
        self.offsets_s: dict[int | None, float] = {}
        """The error of each machine's wall clock."""
        self.uptimes_s: dict[int | None, float] = {}
        """How long each machine had been up at the start, on its clock that includes suspends."""

    def true_s(self) -> float:
        """Return the correct Unix time."""
        return _START_S + self.asleep_s + self.loop.current_time()

    def time(self) -> float:
        return self.true_s() + self.offsets_s.get(machine.get(), 0.0)

    def time_ns(self) -> int:
        return int(self.time() * 1e9)

    def monotonic(self) -> float:
        return self.loop.current_time()

    def perf_counter(self) -> float:
        return self.loop.current_time()

    def thread_time(self) -> float:
        return 0.0

    def process_time(self) -> float:
        return 0.0

    def clock_gettime(self, clock: int, /) -> float:
        if clock == getattr(system, "CLOCK_MONOTONIC", None):
            return self.monotonic()
        return self.monotonic() + self.asleep_s + self.uptimes_s.get(machine.get(), 0.0)


@contextlib.contextmanager
def on_machine(number: int | None) -> Generator[None]:
    """Run the block, and the tasks that it starts, with the wall clock of a machine."""
    token = machine.set(number)
    try:
        yield
    finally:
        machine.reset(token)


class _InheritMachine(trio.abc.Instrument):
    """Keeps system tasks, which inherit no context, on the machine that starts them."""

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        if machine not in task.context:
            task.context.run(machine.set, machine.get())


async def _work_inline[T](work: Callable[[], T]) -> T:
    """Let other tasks run before and after the work, as they would beside a thread."""
    await trio.sleep(_WORK_S / 2)
    result = work()
    await trio.sleep(_WORK_S / 2)
    return result


@contextlib.contextmanager
def virtual_seams(seed: int, clocks: VirtualClocks) -> Generator[None]:
    """Replace the clocks, the threads and the order of tasks for one run of trio."""
    with contextlib.ExitStack() as stack:
        stack.callback(time.replace, time.replace(clocks))
        stack.callback(threads.replace, threads.replace(_work_inline))
        stack.enter_context(seeded_task_order(seed))
        stack.enter_context(patch.object(MemoryConnection, "_ids", itertools.count(1)))
        yield


def run_with_clocks[T](main: Callable[[], Awaitable[T]], seed: int, clocks: VirtualClocks) -> T:
    """As `run_seeded`, with clocks that the caller can set."""
    if threads.inline is not None:
        raise RuntimeError("a seeded run is already in progress: a process can have only one at a time")
    with contextlib.ExitStack() as stack:
        stack.callback(entropy.replace, entropy.replace(Random(f"bytes {seed}")))
        stack.enter_context(virtual_seams(seed, clocks))
        return trio.run(main, clock=clocks.loop, instruments=[_InheritMachine()])


def run_seeded[*Arguments, T](main: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments, seed: int = 0) -> T:
    """Run a test in virtual time, in place of ``trio.run``. The same seed gives the same run.

    The seed decides the order of tasks and all of dep2p's randomness, so never keep a key that the test creates.
    dep2p's wall clock starts on 15 January 2027 and follows the virtual one, and a call of its stores takes 2 ms.
    This affects the whole process, so no other thread may use dep2p or trio meanwhile.

    Raises what ``main`` raises, and ``RuntimeError`` during another such run.
    """
    return run_with_clocks(lambda: main(*arguments), seed, VirtualClocks())
