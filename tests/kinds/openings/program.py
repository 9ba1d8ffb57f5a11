"""Gives a node, a client and a blocking client one shape, so that a test is written once.

Through a `Program`, every call is awaited or entered with ``async with``, and every handler is an ``async def``.
"""

import functools
import inspect
import queue
import threading
import weakref
from collections.abc import AsyncIterator

import outcome
import trio

from dep2p import sync
from dep2p.sync.wrappers import Blocking
from tests.kinds.openings.shared_calls import LABELS

_END = object()
_ACTIVE = {*LABELS, "SharedValues", "ValueView"}
_threads = weakref.WeakKeyDictionary()
made_calls = set()
"""The shared calls that the running test has made, such as ``Node.request``."""


async def in_own_thread(function, *arguments, **keywords):
    """Make a blocking call in the thread that stands for this task. The task's deadline becomes a `sync.timeout`."""
    task, token, done, results = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token(), trio.Event(), []
    left_s = trio.current_effective_deadline() - trio.current_time()
    if task not in _threads:
        jobs = _threads[task] = queue.SimpleQueue()
        threading.Thread(target=_work, args=(jobs,), daemon=True).start()
        weakref.finalize(task, jobs.put, None)

    def job():
        with sync.timeout(max(left_s, 0)):
            results.append(outcome.capture(function, *arguments, **keywords))
        token.run_sync_soon(done.set)

    _threads[task].put(job)
    with trio.CancelScope(shield=True):
        await done.wait()
    if type(getattr(results[0], "error", None)) is TimeoutError:
        await trio.sleep(1)  # the task's own deadline cancels this
    return results[0].unwrap()


def _work(jobs):
    while (job := jobs.get()) is not None:
        job()
        del job


def wrapped(value, is_blocking):
    if isinstance(value, list | tuple) and value and type(value[0]).__name__ in LABELS:
        return [wrapped(each, is_blocking) for each in value]
    if inspect.isfunction(value) or inspect.ismethod(value):
        return functools.partial(Call, value, is_blocking)
    is_active = isinstance(value, Blocking) or hasattr(value, "__anext__") or type(value).__name__ in _ACTIVE
    return Program(value, is_blocking) if is_active else value


class Program:
    """A node or a client, or an object that one of them has returned."""

    def __init__(self, target, is_blocking):
        vars(self).update(target=target, is_blocking=is_blocking)

    def __getattr__(self, name):
        made_calls.update(f"{LABELS[c.__name__]}.{name}" for c in type(self.target).__mro__ if c.__name__ in LABELS)
        value = getattr(self.target, name)
        if name == "peer_id" and isinstance(value, str):  # a property of a node, and a call of a client
            return wrapped(lambda: value, False)
        return wrapped(value, self.is_blocking)

    def __setattr__(self, name, value):
        setattr(self.target, name, value)

    def __aiter__(self):
        return self

    async def __anext__(self):
        if not self.is_blocking:
            return wrapped(await anext(self.target), False)
        if (item := await in_own_thread(next, self.target, _END)) is _END:
            raise StopAsyncIteration
        return wrapped(item, True)

    async def __aenter__(self):
        entered = in_own_thread(self.target.__enter__) if self.is_blocking else self.target.__aenter__()
        return wrapped(await entered, self.is_blocking)

    async def __aexit__(self, *error):
        if not self.is_blocking:
            return await self.target.__aexit__(*error)
        with trio.CancelScope(shield=True):
            return await in_own_thread(self.target.__exit__, *error)


class Call:
    """A call that is made when it is awaited or entered."""

    def __init__(self, function, is_blocking, /, *arguments, **keywords):
        self._function, self._is_blocking = function, is_blocking
        self._arguments, self._keywords = arguments, keywords

    async def _result(self):
        arguments = [await self._adapted(each) for each in self._arguments]
        keywords = {name: await self._adapted(each) for name, each in self._keywords.items()}
        if self._is_blocking:
            return await in_own_thread(self._function, *arguments, **keywords)
        result = self._function(*arguments, **keywords)
        return await result if inspect.isawaitable(result) else result

    async def _adapted(self, value):
        if isinstance(value, Program):
            return value.target
        if self._is_blocking and isinstance(value, AsyncIterator):
            return [each async for each in value]
        if not inspect.iscoroutinefunction(value):
            return value
        token = trio.lowlevel.current_trio_token() if self._is_blocking else None

        @functools.wraps(value)
        async def handler(*given):
            return await value(wrapped(*given, False))

        @functools.wraps(value)
        def plain_handler(*given):
            return trio.from_thread.run(value, wrapped(*given, True), trio_token=token)

        return plain_handler if self._is_blocking else handler

    def __await__(self):
        return wrapped((yield from self._result().__await__()), self._is_blocking)

    async def __aenter__(self):
        self._block = Program(await self._result(), self._is_blocking)
        return await self._block.__aenter__()

    async def __aexit__(self, *error):
        return await self._block.__aexit__(*error)
