"""Passes a child's standard error on to this program's, and keeps its end."""

import contextlib
import os
import secrets
import select
import subprocess
import sys
import threading
from typing import Final

import anyio.to_thread

_KEPT_BYTES: Final = 4_096
_READ_BYTES: Final = 1 << 20
"""As much as a pipe holds, so that no read ends inside the mark."""


class ErrorTail:
    """Give `pipe` to the child, await `end` after it has exited, and `close` in any case.

    The end of the pipe cannot show that all is read, since a process that the child has left behind may keep it open.
    So `end` writes a mark behind the child's output. Such a process may also outlive this program, and would die of its
    next line if nobody read that. So `end` leaves the rest to cat(1).
    """

    def __init__(self) -> None:
        read_end, write_end = os.pipe()
        self.pipe: int = write_end
        self._mark = secrets.token_hex(16).encode()
        self._kept = b""
        self._is_marked = threading.Event()
        """Set when this program has no write end any more."""
        self._is_read = threading.Event()
        self._own_ends = [write_end]
        threading.Thread(target=self._pass_on, args=(read_end,), daemon=True).start()

    def _pass_on(self, read_end: int) -> None:
        successor = None
        with open(read_end, "rb", buffering=0) as pipe:
            while data := pipe.read(_READ_BYTES):
                before, mark, after = data.partition(self._mark)
                with contextlib.suppress(OSError, ValueError):  # a closed log must not stop the child
                    sys.stderr.buffer.write(before + after)
                    sys.stderr.buffer.flush()
                if not self._is_read.is_set():
                    self._kept = (self._kept + before)[-_KEPT_BYTES:]
                if mark:
                    self._is_marked.wait()
                    successor = _successor_of(read_end)
                    self._is_read.set()
                if successor is not None:
                    break
        if successor is not None:
            successor.wait()

    async def end(self, bytes_max: int) -> str:
        """Return the end of what the child has written, as one line of at most so many bytes."""
        own = os.dup(self.pipe)
        self.close()
        await anyio.to_thread.run_sync(self._read_all, own, abandon_on_cancel=True)
        line = " ".join(self._kept.decode(errors="replace").split())
        return line.encode()[-bytes_max:].decode(errors="ignore")

    def _read_all(self, pipe: int) -> None:
        with open(pipe, "wb") as own:
            own.write(self._mark)
        self._is_marked.set()
        self._is_read.wait()

    def close(self) -> None:
        """Close this program's end. The thread ends with the last process that has the pipe."""
        while self._own_ends:
            os.close(self._own_ends.pop())


def _successor_of(read_end: int) -> "subprocess.Popen[bytes] | None":
    """Start a process that copies the rest of a pipe to standard error, if there can be any."""
    if sys.platform == "win32":
        return None
    watch = select.poll()
    watch.register(read_end, select.POLLIN)
    if watch.poll(0) == [(read_end, select.POLLHUP)]:
        return None
    try:
        return subprocess.Popen(["cat"], stdin=read_end, stdout=2, stderr=subprocess.DEVNULL, start_new_session=True)
    except OSError:
        return None
