"""Notice a SIGTERM that the main thread does not handle.

Python runs a handler only when the main thread next runs Python code. A call into C puts that off, and so does a
`time.sleep` if the signal arrives just before it or reaches another thread. `faulthandler` writes to a pipe from the
signal itself. `signal.set_wakeup_fd` would too, but a process has only one, and event loops claim it.
"""

import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_MAIN_THREAD_FIRST_S: Final = 0.2

_write_ends: Final[list[int]] = []
_forking_threads: Final[set[int]] = set()


def start(noticed: Callable[[], None]) -> None:
    """Call ``noticed`` in a thread shortly after SIGTERM, until `stop` or until the signal gets another handler."""
    monkey = sys.modules.get("gevent.monkey")
    if _write_ends or (monkey is not None and monkey.is_module_patched("threading")):
        return
    if sys.platform != "win32":
        read_end, write_end = os.pipe()
        os.set_blocking(write_end, False)
        _write_ends.append(write_end)
        faulthandler.register(signal.SIGTERM, write_end, all_threads=False, chain=True)
        with suppress(RuntimeError):  # no thread can start while the program exits
            threading.Thread(target=_watch, args=(read_end, noticed), name="dep2p-sigterm", daemon=True).start()


def _watch(read_end: int, noticed: Callable[[], None]) -> None:
    while os.read(read_end, 65_536):
        time.sleep(_MAIN_THREAD_FIRST_S)
        noticed()
    os.close(read_end)


def stop() -> None:
    """End the watch. This puts back the handler that `start` found, so call `signal.signal` afterwards."""
    if sys.platform != "win32" and _write_ends:
        write_end = _write_ends.pop()
        faulthandler.unregister(signal.SIGTERM)
        os.close(write_end)


def restore_default_action() -> None:
    """Let the next SIGTERM kill the process. Unlike `signal.signal`, this works in any thread."""
    with suppress(ImportError, AttributeError):  # some builds of Python have no ctypes, or export no symbols
        import ctypes

        ctypes.pythonapi.PyOS_setsig(int(signal.SIGTERM), None)


def hold_for_fork() -> None:
    """Block SIGTERM until `release_after_fork`. A new child would lose the signal, and report it to its parent."""
    if sys.platform != "win32" and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM}):
        _forking_threads.add(threading.get_ident())


def release_after_fork() -> None:
    """Undo `hold_for_fork`, if this thread has called it."""
    if sys.platform != "win32" and threading.get_ident() in _forking_threads:
        _forking_threads.remove(threading.get_ident())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
