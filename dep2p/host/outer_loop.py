"""The event loop of which trio is a guest, as a reader of busy sockets.

A message that trio reads passes the outer loop's poll, trio's poll and a step of trio. If the outer loop watches the
socket itself, and the message wakes no task of trio, only the first is left.
"""

import os
from collections.abc import Callable
from typing import Final, Protocol

import trio

_BUSY_GAP_S: Final = 0.02
_BUSY_READS: Final = 8
"""A socket is busy after this many reads in a row that are less than `_BUSY_GAP_S` apart."""
_LOOK_S: Final = 0.25
"""A socket with fewer than `_BUSY_READS` in this time goes back to trio."""


class OuterLoop(Protocol):
    """An event loop that runs in the thread of trio, between its steps."""

    def watch(self, descriptor: int, read: Callable[[], None]) -> Callable[[], None]:
        """Call ``read`` whenever the descriptor is readable, until the returned function is called.

        ``read`` runs outside any task. It may call those functions of trio that need no task.
        """
        ...


OUTER_LOOP: Final = trio.lowlevel.RunVar[OuterLoop | None]("outer loop", None)


class OuterReads:
    """Lets the outer loop read one socket while that is busy."""

    def __init__(self, loop: OuterLoop) -> None:
        self._loop = loop
        self._reads = 0
        self._read_s = 0.0
        self._end: Callable[[], None] | None = None
        """Set while the outer loop reads."""

    def note_read(self) -> bool:
        """Count a read of trio, and return whether the socket is busy."""
        before_s, self._read_s = self._read_s, trio.current_time()
        self._reads = self._reads + 1 if self._read_s - before_s < _BUSY_GAP_S else 0
        return self._reads >= _BUSY_READS

    async def run(self, fileno: Callable[[], int], read: Callable[[], bool]) -> None:
        """Call ``read`` for what arrives, until it returns False, the socket is quiet or closed, or `stop` is called.

        Raises what ``read`` raises.
        """
        self._reads, errors, ended = 0, list[Exception](), trio.Event()
        try:
            # Closing a socket tells only trio. The outer loop would keep its number, and then miss the events of the
            # next socket that gets it.
            descriptor = os.dup(fileno())
        except OSError:
            return

        def end() -> None:
            self._end = None
            unwatch()
            os.close(descriptor)
            ended.set()

        def on_readable() -> None:
            self._reads += 1
            goes_on = False
            try:
                goes_on = read()
            except Exception as error:
                errors.append(error)
            except BaseException:  # of a signal handler: a part of what was read may be lost, so nothing may follow
                errors.append(ConnectionAbortedError("a read was interrupted"))
                raise
            finally:
                if not goes_on:
                    self.stop()

        unwatch, self._end = self._loop.watch(descriptor, on_readable), end
        try:
            while True:
                with trio.move_on_after(_LOOK_S):
                    await ended.wait()
                reads, self._reads = self._reads, 0
                if ended.is_set() or reads < _BUSY_READS or fileno() < 0:
                    break
        finally:
            self.stop()
        if errors:
            raise errors.pop()

    def stop(self) -> None:
        """End `run`, and let go of the socket at once. Idempotent."""
        if self._end is not None:
            self._end()
