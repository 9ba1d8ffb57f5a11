"""Context variables that do not outlive one call, without the cost of a task for each call."""

import types
from collections.abc import Coroutine, Generator
from contextvars import copy_context


@types.coroutine
def in_fresh_context[T](coroutine: Coroutine[object, object, T]) -> Generator[object, object, T]:
    """Await a coroutine in a copy of the current context, on any event loop."""
    run = copy_context().run
    try:
        waits_for = run(coroutine.send, None)
        while True:
            try:
                sent = yield waits_for
            except BaseException as error:
                waits_for = run(coroutine.throw, error)
            else:
                waits_for = run(coroutine.send, sent)
    except StopIteration as end:
        result: T = end.value
        return result
