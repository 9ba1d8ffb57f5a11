"""Imports that cost little: at the start of a program, and in a node that runs."""

import atexit
import gc
import importlib
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

_YOUNG_OBJECTS: Final = 100_000
"""New objects after which the garbage collector runs. With Python's 700 it takes a sixth of the time of imports."""


def raise_gc_threshold() -> None:
    """Set the garbage collector for a program that loads its modules next. Libraries must not call it."""
    gc.set_threshold(_YOUNG_OBJECTS)
    atexit.register(gc.freeze)  # else the interpreter's exit walks all modules several times


@contextmanager
def lasting_objects() -> Generator[None, None, None]:
    """Keep the garbage collector from all objects that exist at the block's end. Libraries must not call it."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


async def import_in_thread(module: str) -> None:
    """Load a large module while other tasks go on; an ``import`` statement then finds it at once.

    Raises OSError when the process has no free descriptor. A later call tries again.
    """
    import trio  # commands that use the function above need none

    if module not in sys.modules:
        await trio.to_thread.run_sync(importlib.import_module, module)
