"""Checks that release the GIL, such as signatures, on two cores at once."""

import contextlib
import os
from collections.abc import Callable, Sequence
from typing import Final

import trio

_SHARED_MIN: Final = 8
"""With this many checks or more, a second thread saves more time than waking it costs."""
_HAS_TWO_CORES: Final = (len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1) > 1


def all_pass[T](check: Callable[[T], bool], items: Sequence[T]) -> bool:
    """Return ``all(map(check, items))``, with the help of a second thread. ``check`` must be safe in any thread.

    The caller never waits for that thread: at the end it repeats the check that the thread has not finished.

    >>> all_pass(bool, range(1, 100)), all_pass(bool, range(100))
    (True, False)
    """
    if len(items) < _SHARED_MIN or not _HAS_TWO_CORES:
        return all(map(check, items))
    passed = [False] * len(items)
    untaken = list(reversed(range(len(items))))

    def work() -> None:
        with contextlib.suppress(IndexError):
            while check(items[index := untaken.pop()]):
                passed[index] = True
        untaken.clear()

    with contextlib.suppress(RuntimeError):  # the system has no thread left
        trio.lowlevel.start_thread_soon(work, lambda _outcome: None, "dep2p checks")
    work()
    return all(check(item) for item, has_passed in zip(items, passed, strict=True) if not has_passed)
