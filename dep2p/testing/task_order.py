"""Makes the order of trio's tasks depend on a seed alone. This needs trio's private names, all of which are here."""

import contextlib
from collections.abc import Callable, Generator
from importlib import import_module
from operator import attrgetter
from random import Random
from typing import Any, Final
from unittest.mock import patch

from dep2p.base.mistake_warnings import warn_once

_PRIVATE_NAMES: Final = attrgetter(
    "_r",
    "_ALLOW_DETERMINISTIC_SCHEDULING",
    "Task._attempt_delivery_of_any_pending_cancel",
    "Task._counter",
    "CancelStatus.recalculate",
    "Deadlines.expire",
)


def seeded_task_order(seed: int) -> contextlib.AbstractContextManager[None]:
    """Shuffle runnable tasks by the seed, and cancel tasks in the order of their creation.

    If this trio lacks one of the private names, it logs a warning and leaves the order to trio.
    """
    try:
        core = import_module("trio._core._run")
        _PRIVATE_NAMES(core)
    except ImportError, AttributeError:
        warn_once(
            "dep2p cannot seed the order of tasks in this version of trio, so runs with the same seed may differ: "
            "upgrade dep2p, or install an earlier trio"
        )
        return contextlib.nullcontext()
    return _patched_scheduler(core, seed)


@contextlib.contextmanager
def _patched_scheduler(core: Any, seed: int) -> Generator[None]:
    """trio cancels in the order of memory addresses, which matters when cancelling one task wakes another."""
    deliver = core.Task._attempt_delivery_of_any_pending_cancel
    collected: list[object] | None = None

    def deliver_or_collect(task: object) -> None:
        if collected is None:
            deliver(task)
        else:
            collected.append(task)

    def in_order(cancel: Callable[..., object]) -> Callable[..., object]:
        def ordered(*arguments: object) -> object:
            nonlocal collected
            if collected is not None:
                return cancel(*arguments)
            tasks: list[object] = []
            collected = tasks
            try:
                return cancel(*arguments)
            finally:
                collected = None
                for task in sorted(tasks, key=attrgetter("_counter")) if tasks else ():
                    deliver(task)

        return ordered

    with (
        patch.multiple(core, _r=Random(seed), _ALLOW_DETERMINISTIC_SCHEDULING=True),  # trio's hooks for Hypothesis
        patch.object(core.Task, "_attempt_delivery_of_any_pending_cancel", deliver_or_collect),
        patch.object(core.CancelStatus, "recalculate", in_order(core.CancelStatus.recalculate)),
        patch.object(core.Deadlines, "expire", in_order(core.Deadlines.expire)),
    ):
        yield
