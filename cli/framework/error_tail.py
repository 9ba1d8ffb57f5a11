"""Passes a child's standard error on to this program's, and keeps its end."""

import contextlib
import os
import secrets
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
    So `end` writes a mark behind the child's output.
    """

    def __init__(self) -> None:
        read_end, write_end = os.pipe()
        self.pipe: int = write_end
        self._mark = secrets.token_hex(16).encode()
        self._kept = b""
        self._is_read = threading.Event()
        threading.Thread(target=self._pass_on, args=(read_end,), daemon=True).start()

    def _pass_on(self, read_end: int) -> None:
        with open(read_end, "rb", buffering=0) as pipe:
            while data := pipe.read(_READ_BYTES):
                before, mark, after = data.partition(self._mark)
                with contextlib.suppress(OSError, ValueError):  # a closed log must not stop the child
                    sys.stderr.buffer.write(before + after)
                    sys.stderr.buffer.flush()
                if not self._is_read.is_set():
                    self._kept = (self._kept + before)[-_KEPT_BYTES:]
                if mark:
                    self._is_read.set()

    async def end(self, bytes_max: int) -> str:
        """Return the end of what the child has written, as one line of at most so many bytes."""
        await anyio.to_thread.run_sync(self._read_all, os.dup(self.pipe), abandon_on_cancel=True)
        line = " ".join(self._kept.decode(errors="replace").split())
        return line.encode()[-bytes_max:].decode(errors="ignore")

    def _read_all(self, pipe: int) -> None:
        with open(pipe, "wb") as own:
            own.write(self._mark)
        self._is_read.wait()

    def close(self) -> None:
        """Close this program's end. The thread ends with the last process that has the pipe."""
        os.close(self.pipe)
