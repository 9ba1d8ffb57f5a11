"""Whole nodes in virtual time: threads, clocks and randomness are replaced, and each machine has its own wall clock."""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Generator
from contextvars import ContextVar, copy_context
from functools import lru_cache, partial
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

import nacl.bindings
import outcome
import trio
import trio.testing

from dep2p.realm.membership import MembershipOptions
from dep2p.storage.writer_thread import WriterThread

_WALL_S: Final = 1_800_000_000.0
_COMMIT_S: Final = 0.002
_MEMORY_DISK: Final = "/dev/shm"
_verify_once: Final = lru_cache(4_096)(nacl.bindings.crypto_sign_open)
"""All nodes check the same signatures, and again at each start."""
machine: Final[ContextVar[int | None]] = ContextVar("machine", default=None)
"""The machine whose wall clock the running code reads."""


class VirtualClocks:
    """The clocks of all machines. They share the monotonic clock, which is trio's."""

    def __init__(self) -> None:
        self.monotonic = trio.testing.MockClock(autojump_threshold=0)
        self.asleep_s = 0.0
        """Time that has passed while the monotonic clock stood still, as it does in a suspend."""
        self.offsets_s: dict[int | None, float] = {}
        """The error of each machine's wall clock."""

    def true_s(self) -> float:
        """Return the correct Unix time."""
        return _WALL_S + self.asleep_s + self.monotonic.current_time()

    def wall_s(self) -> float:
        """Return the Unix time as the current machine has it."""
        return self.true_s() + self.offsets_s.get(machine.get(), 0.0)

    def system_clock_s(self, which: int) -> float:
        """Stand in for ``time.clock_gettime``."""
        return self.monotonic.current_time() + (0.0 if which == time.CLOCK_MONOTONIC else self.asleep_s)


@contextlib.contextmanager
def on_machine(number: int) -> Generator[None, None, None]:
    """Run the block, and the tasks that it starts, with the wall clock of a machine."""
    token = machine.set(number)
    try:
        yield
    finally:
        machine.reset(token)


def _run_inline(work: Callable[[], object], deliver: Callable[[Any], None], name: str | None = None) -> None:
    del name
    deliver(outcome.capture(work))


async def _commit_inline(
    _self: object, work: Callable[[], None], meanwhile: Callable[[], None] | None = None, _poll: object = None
) -> None:
    if meanwhile is not None:
        meanwhile()
    with trio.CancelScope(shield=True):
        await trio.sleep(_COMMIT_S / 2)
        work()
        await trio.sleep(_COMMIT_S / 2)


@contextlib.contextmanager
def threads_inline() -> Generator[None, None, None]:
    """Do the work of worker and writer threads in trio's thread, so that a virtual clock cannot jump past it."""
    with patch("trio._threads.start_thread_soon", _run_inline), patch.object(WriterThread, "run", _commit_inline):
        yield


@contextlib.contextmanager
def simulated(seed: int, clocks: VirtualClocks) -> Generator[Path, None, None]:
    """Replace threads, clocks and randomness, and yield a folder for the nodes' files, in memory where possible.

    No other thread may use trio or the clocks meanwhile.
    """
    spawn, rng = trio.lowlevel.spawn_system_task, Random(f"bytes {seed}")

    def spawn_on_this_machine(*arguments: Any, **options: Any) -> trio.lowlevel.Task:
        return spawn(*arguments, **{"context": copy_context(), **options})

    def wall_ns() -> int:
        return int(clocks.wall_s() * 1e9)

    replacements: dict[str, object] = {
        "dep2p.node.node.MembershipOptions": partial(MembershipOptions, wall_clock_s=clocks.wall_s),
        "time.time": clocks.wall_s,
        "time.time_ns": wall_ns,
        "time.monotonic": clocks.monotonic.current_time,
        "dep2p.base.seams.time.monotonic": clocks.monotonic.current_time,
        "time.perf_counter": clocks.monotonic.current_time,
        "time.clock_gettime": clocks.system_clock_s,
        "nacl.bindings.crypto_sign_open": _verify_once,
        "os.urandom": rng.randbytes,
        "random._urandom": rng.randbytes,
        "trio._core._run._r": Random(seed),
        "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING": True,
        "trio.lowlevel.spawn_system_task": spawn_on_this_machine,
    }
    parent = _MEMORY_DISK if os.access(_MEMORY_DISK, os.W_OK) else None
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-virtual-", dir=parent))
        stack.enter_context(threads_inline())
        for name, replacement in replacements.items():
            stack.enter_context(patch(name, replacement))
        yield Path(root)
