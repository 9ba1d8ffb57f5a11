"""The warning for a block, such as a consumer or a subscription, that the program never enters."""

import logging
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, cast
from weakref import finalize

from dep2p.base.callbacks import ignore

_logger = logging.getLogger("dep2p")
_PATIENCE_S: Final = 10.0


def warn_when_dropped(block: object, what: str) -> "finalize[..., object]":
    """Warn when the program drops the block or exits. Entering the block must detach the result."""
    text = "%s is not running: enter it with `async with`, or `with` in a blocking client"
    return finalize(block, _logger.warning, text, what)


def _warn_of_wait(when_dropped: "finalize[..., object]", what: str) -> None:
    """The program may still enter the block, so this must be true for one that is only slow."""
    if when_dropped.detach() is not None:
        _logger.warning(
            "%s is not running yet, %g s after it was created: it starts when the program enters it with `async with`, "
            "or `with` in a blocking client",
            what,
            _PATIENCE_S,
        )


class MustBeEntered[T]:
    """Warns once if the program drops the block without entering it, or keeps it for long and does not enter it.

    ``may_wait``: keeping it is no mistake. A program may prepare a loop long before it reads it.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T], what: str, *, may_wait: bool = False) -> None:
        self._manager = manager
        self._warn = warn_when_dropped(self, what)
        self._cancel_timer = ignore if may_wait else _call_later(_PATIENCE_S, partial(_warn_of_wait, self._warn, what))

    def __call__(self, function: object) -> object:
        """Decorate a function, as every block of `contextlib` can. That makes no handler, so the warning stays."""
        return cast(Any, self._manager)(function)

    async def __aenter__(self) -> T:
        self._warn.detach()
        self._cancel_timer()
        return await self._manager.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self._manager.__aexit__(kind, error, trace)


def _call_later(delay_s: float, call: Callable[[], object]) -> Callable[[], object]:
    """Start a timer in the caller's event loop, if it has one, and return the function that cancels it."""
    trio, asyncio = sys.modules.get("trio"), sys.modules.get("asyncio")
    cancel: Callable[[], object] = ignore
    if trio is not None and trio.lowlevel.in_trio_task():
        scope = trio.CancelScope()

        async def wait() -> None:
            with scope:
                await trio.sleep(delay_s)
                call()

        trio.lowlevel.spawn_system_task(wait)  # the block has no nursery before it is entered
        cancel = scope.cancel
    elif asyncio is not None:
        with suppress(RuntimeError):
            cancel = asyncio.get_running_loop().call_later(delay_s, call).cancel
    return cancel
