"""Notices stop signals without changing what the program does with them.

A signal that has no Python handler ends the process, so it needs no watch. asyncio's and dep2p's own handlers count
their calls already. Any other handler is wrapped while a watch is open.
"""

import signal
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache
from types import FrameType
from typing import Final

from dep2p.base.system import signals

_Handler = Callable[[int, FrameType | None], object]
_STOP_SIGNALS: Final = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")]
_SIGACTION_BYTES: Final = 512
"""More than ``struct sigaction`` takes on any system."""


class _CountingHandler:
    """Counts the calls of a handler. Code that inspects or compares the installed handler sees the wrapped one."""

    def __init__(self, handler: _Handler) -> None:
        self.__wrapped__ = handler
        self.watches = 0
        self.calls = 0

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.calls += 1
        self.__wrapped__(number, frame)

    def __getattr__(self, name: str) -> object:
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:
        return other is self or self.__wrapped__ == other

    def __hash__(self) -> int:
        return hash(self.__wrapped__)


class StopSignalWatch:
    """Watches from its creation until `close`."""

    def __init__(self) -> None:
        self.is_complete: bool = signals.is_main_thread()
        """Whether it notices every signal. Only the main thread can wrap a handler."""
        self._wrappers: dict[int, _CountingHandler] = {}
        if self.is_complete:
            for number in _STOP_SIGNALS:
                self._wrap(number)
        self._at_start = _handlers_and_calls()

    def _wrap(self, number: int) -> None:
        handler = signal.getsignal(number)
        if not callable(handler) or signals.calls_of(handler) is not None:
            return
        wrapper = handler if isinstance(handler, _CountingHandler) else _CountingHandler(handler)
        try:
            _replace(number, handler, wrapper)
        except ValueError:  # a subinterpreter, as under mod_wsgi
            self.is_complete = False
        else:
            wrapper.watches += 1
            self._wrappers[number] = wrapper

    def may_have_been_signalled(self) -> bool:
        """Whether a stop signal has come, or the program has installed a new handler that could hide one."""
        return signals.is_terminating() or _handlers_and_calls() != self._at_start

    def close(self) -> None:
        """Put back the handlers that no other watch needs, unless the program has replaced them.

        It is idempotent, and does nothing outside the main thread.
        """
        while self._wrappers and signals.is_main_thread():
            number, wrapper = self._wrappers.popitem()
            wrapper.watches -= 1
            if not wrapper.watches:
                _replace(number, wrapper, wrapper.__wrapped__)


def _handlers_and_calls() -> list[object]:
    """Return a value that changes with each stop signal and with each new handler."""
    state: list[object] = [signals.stop_count()]
    for handler in map(signal.getsignal, _STOP_SIGNALS):
        if signals.ends_process(handler):
            state.append(None)
        elif isinstance(handler, _CountingHandler):
            state.append((handler, handler.calls))
        else:
            state.append((handler, signals.calls_of(handler)))
    return state


def _replace(number: int, old: _Handler, new: _Handler) -> None:
    if signal.getsignal(number) is old:
        with _kept_action(number):
            signal.signal(number, new)
    # `asyncio.run` and `trio.run` handle Ctrl-C only if this very object is installed, and install it at their end.
    if number == signal.SIGINT and signal.default_int_handler is old:
        signal.__dict__["default_int_handler"] = new


@contextmanager
def _kept_action(number: int) -> Generator[None, None, None]:
    """Keep what `signal.signal` resets in the kernel: the flag of `signal.siginterrupt` and a C library's handler."""
    if (sigaction := _sigaction()) is None:
        yield
        return
    import ctypes

    action = ctypes.create_string_buffer(_SIGACTION_BYTES)
    is_saved = sigaction(int(number), None, action) == 0
    yield
    if is_saved:
        sigaction(int(number), action, None)


@cache
def _sigaction() -> Callable[[int, object, object], int] | None:
    if sys.platform != "win32":
        with suppress(ImportError, OSError, AttributeError):  # some builds of Python have no ctypes, or no symbols
            import ctypes

            return ctypes.PyDLL(None).sigaction
    return None
