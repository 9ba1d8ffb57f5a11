"""Recognise a handler that never suspends, and so needs no task of its own, and one that has returned its work."""

import dis
import functools
import inspect
from types import CodeType
from typing import Any


def never_waits(handler: object) -> bool:
    """Whether ``handler`` is an ``async def`` without ``await``, ``async with`` and ``async for``.

    >>> async def echo(request): return request.body
    >>> async def late(request): await echo(request)
    >>> never_waits(echo), never_waits(late), never_waits(lambda request: late(request))
    (True, False, False)
    """
    if type(handler) is functools.partial:
        return never_waits(handler.func)
    if inspect.ismethod(handler):
        return never_waits(handler.__func__)
    if not inspect.isfunction(handler) or not handler.__code__.co_flags & inspect.CO_COROUTINE:
        return False
    return _has_no_await(handler.__code__)


@functools.lru_cache(maxsize=256)  # reading the bytecode takes a millisecond, and thousands of handlers may share it
def _has_no_await(code: CodeType) -> bool:
    return all(instruction.opname not in ("YIELD_VALUE", "SEND") for instruction in dis.get_instructions(code))


def is_unstarted(result: object) -> bool:
    """Whether a handler has returned a coroutine that nothing runs, as by ``return charge(job)``."""
    return inspect.iscoroutine(result) and inspect.getcoroutinestate(result) == inspect.CORO_CREATED


async def final_result(result: Any) -> Any:
    """Await a handler's result for as long as it `is_unstarted`."""
    while is_unstarted(result):
        result = await result
    return result
