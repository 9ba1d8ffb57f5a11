"""The client's event loop under gevent, whose monkey patching turns each thread into a greenlet.

The loop then waits in gevent's hub like any other greenlet, and no lock or socket crosses a real thread. But asyncio
records its running loop per real thread, so every greenlet would find it: Django would refuse all queries, and a second
loop could not start. The record is therefore swapped whenever the loop's greenlet gives up or regains control.
"""

import asyncio
import os
import select
import selectors
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from dep2p.base.mistake_warnings import warn_once

_Trace = Callable[[str, tuple[object, object]], object]
_SWAP_FUNCTIONS: Final = ("_get_running_loop", "_set_running_loop", "_enter_task", "_leave_task")


def threads_are_greenlets() -> bool:
    """Whether gevent has patched ``threading``. This does not import gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def check_node_can_run() -> None:
    """Raises ``RuntimeError`` where gevent has removed the system calls on which trio runs."""
    if threads_are_greenlets() and not (hasattr(select, "epoll") or hasattr(select, "kqueue")):
        raise RuntimeError("a node cannot run in a process that gevent has patched: start a daemon, and use Client()")


def pass_to_main_greenlet(error: BaseException) -> None:
    """Raise a signal handler's exception in the program. Python raises it in whichever greenlet is running."""
    hub = sys.modules["gevent"].get_hub()
    hub.loop.run_callback(hub.parent.throw, error)


class _AsyncioState:
    """What asyncio keeps per thread, for the side that is not running."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[object] | None = None
        self._hooks = sys.get_asyncgen_hooks()
        self._can_swap = all(hasattr(asyncio, name) for name in _SWAP_FUNCTIONS)
        if not self._can_swap:
            warn_once(
                "this version of Python does not let dep2p hide its event loop from other greenlets, so Django refuses "
                "their queries, and a second client cannot start: upgrade dep2p, or use an earlier Python",
                "dep2p.client",
            )

    def swap(self) -> None:
        """Exchange it with the thread's. asyncio documents these functions for the authors of event loops."""
        if not self._can_swap:
            return
        loop, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        task = asyncio.current_task(loop) if loop else None
        if loop and task:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(self._loop)
        sys.set_asyncgen_hooks(*self._hooks)
        if self._loop and self._task:
            asyncio._enter_task(self._loop, self._task)
        self._loop, self._task, self._hooks = loop, task, hooks


class _LoopStep:
    """The time between two waits of the loop for I/O. A lock, a log handler or the start of a thread can switch
    greenlets within it, which only a trace function notices. A permanent one would slow every switch of the program."""

    def __init__(self, state: _AsyncioState) -> None:
        self._state = state
        self._greenlet: object = sys.modules["greenlet"].getcurrent()
        self._earlier: _Trace | None = sys.modules["greenlet"].settrace(self)
        state.swap()

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        if self._greenlet in greenlets:
            self._state.swap()
        if self._earlier is not None:
            self._earlier(event, greenlets)

    def end(self) -> None:
        """Give the thread back. The steps of several clients may end in any order."""
        self._state.swap()
        self._greenlet, greenlet = None, sys.modules["greenlet"]
        while isinstance(trace := greenlet.gettrace(), _LoopStep) and trace._greenlet is None:
            greenlet.settrace(trace._earlier)


@contextmanager
def loop_in_greenlet(selector: selectors.BaseSelector) -> Generator[None]:
    """Hide the loop of this selector, which runs inside the block, from all other greenlets."""
    state, wait, process = _AsyncioState(), selector.select, os.getpid()
    step = _LoopStep(state)

    def select_between_steps(timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        nonlocal step
        step.end()
        try:
            return wait(timeout)
        finally:
            if os.getpid() != process:  # a greenlet survives a fork, and would repeat the parent's work
                threading.Event().wait()
            step = _LoopStep(state)

    vars(selector)["select"] = select_between_steps
    try:
        yield
    except (KeyboardInterrupt, SystemExit) as error:
        pass_to_main_greenlet(error)
    finally:
        step.end()
