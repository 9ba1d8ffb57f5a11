"""The warning for a block that would work by itself, such as a consumer, and that the program never enters."""

import logging
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from types import TracebackType
from typing import Final, Generic, TypeVar
from weakref import finalize

from dep2p.base.callbacks import ignore

T = TypeVar("T")

_logger = logging.getLogger("dep2p")
_PATIENCE_S: Final = 10.0


class MustBeEntered(Generic[T]):
    """Warns once if the program drops the block without entering it, or keeps it for long and does not enter it."""

    def __init__(self, manager: AbstractAsyncContextManager[T], what: str) -> None:
        self._manager = manager
        text = "%s is not running: enter it with `async with`, or `with` in a blocking client"
        self._warn = finalize(self, _logger.warning, text, what)
        self._cancel_timer = _call_later(_PATIENCE_S, self._warn)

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
