"""Keeps PySpark and py4j from printing tracebacks when a signal ends a job."""

import contextlib
import logging
import signal
import threading
from collections.abc import Callable, Generator
from typing import Final

_PY4J_LOGGERS: Final = ("", "py4j.clientserver")


@contextlib.contextmanager
def quiet_interrupts() -> Generator[Callable[[], None]]:
    """Drop py4j's log records about an interrupt. Yields a function to call once the session is open.

    That function takes Ctrl-C back from PySpark, whose handler calls the JVM over the connection that is in use.
    """
    handler = signal.getsignal(signal.SIGINT)

    def keep_handler() -> None:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, handler)

    with contextlib.ExitStack() as stack:
        for logger in map(logging.getLogger, _PY4J_LOGGERS):
            logger.addFilter(_is_not_about_an_interrupt)
            stack.callback(logger.removeFilter, _is_not_about_an_interrupt)
        yield keep_handler


def _is_not_about_an_interrupt(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info and "py4j" in record.pathname else None
    while error is not None and not isinstance(error, KeyboardInterrupt):
        error = error.__context__
    return error is None
